//! `strata region merge`.

use super::{Listing, print_one};
use crate::args::Global;
use crate::exit::Outcome;
use crate::output;
use strata_client::{Admin, RegionInfo};

/// Merges the region into its right neighbour, waits until the merge is complete, and prints that
/// neighbour.
pub async fn run(global: &Global, admin: Admin, id: u64) -> Outcome {
    let on_progress =
        |waits_for: &str| output::note(&format!("region {id}: waiting for {waits_for}"));
    let region = admin.merge_region(id, on_progress).await?;
    let known = admin.scheduler().region_by_id(region.id).await;
    let leader = known.ok().and_then(|known| known.leader);
    print_one(global, &Listing::new(None), &RegionInfo { region, leader })
}
