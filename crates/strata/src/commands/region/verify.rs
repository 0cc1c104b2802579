//! `strata region verify`: compares the replicas of one region, or of all regions in turn.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use strata_client::{Admin, Error};
use strata_keys::is_before;
use strata_proto::stratapb::Comparison;
use strata_storage::bootstrap::SYSTEM_REGION_ID;

use crate::args::Global;
use crate::exit::{Failure, Outcome};
use crate::{output, progress};

/// How often a key's region is compared if it keeps splitting or merging.
const ATTEMPTS_MAX: usize = 5;
/// Interval between progress lines if stderr is not a terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// Exits with code 1 if replicas differ, or else with code 3 if one could not be compared.
pub async fn run(global: &Global, admin: Admin, id: Option<u64>, rate: NonZeroU64) -> Outcome {
    let mut run = Run {
        admin,
        rate,
        bar: progress::bar(None),
        noted_at: Instant::now(),
        expected: 1,
        results: Vec::new(),
    };
    let ended = match id {
        Some(id) => run.one(id).await,
        None => run.all().await,
    };
    run.bar.finish_and_clear();
    // Do not withhold the results of the regions that were compared before an error.
    if !run.results.is_empty() {
        run.report(global, ended.is_ok())?;
    }
    ended.map_err(|error| match (error, id) {
        (Error::NotFound(_), Some(id)) => Failure::error(super::missing(id)),
        (error, _) => error.into(),
    })
}

/// A region's ID, and its comparison or the reason why there is none.
type Compared = (u64, Result<Comparison, String>);

struct Run {
    admin: Admin,
    rate: NonZeroU64,
    bar: ProgressBar,
    noted_at: Instant,
    /// The number of regions when the command started.
    expected: u64,
    results: Vec<Compared>,
}

impl Run {
    async fn compare(&mut self, id: u64) -> Result<Comparison, Error> {
        let number = self.results.len() as u64 + 1;
        let place = format!("region {id} ({number} of {})", self.expected.max(number));
        self.bar.set_message(place.clone());
        let on_progress = |bytes| {
            self.bar.inc(bytes);
            if self.bar.is_hidden() && self.noted_at.elapsed() >= NOTE_INTERVAL {
                self.noted_at = Instant::now();
                output::note(&format!(
                    "{place}: {} read",
                    output::bytes(self.bar.position())
                ));
            }
        };
        self.admin.verify_region(id, self.rate, on_progress).await
    }

    async fn one(&mut self, id: u64) -> Result<(), Error> {
        let comparison = self.compare(id).await?;
        self.results.push((id, Ok(comparison)));
        Ok(())
    }

    /// Proceeds by key instead of listing the regions once, so that a split or merge omits no range.
    async fn all(&mut self) -> Result<(), Error> {
        self.expected += self
            .admin
            .status()
            .await?
            .regions
            .unwrap_or_default()
            .regions;
        self.one(SYSTEM_REGION_ID).await?;
        let mut key = self.region_at(&[]).await?;
        while !key.is_empty() {
            key = self.region_at(&key).await?;
        }
        Ok(())
    }

    /// Compares the region of a key, and returns the key at which to continue.
    async fn region_at(&mut self, key: &[u8]) -> Result<Bytes, Error> {
        let mut region = self.admin.scheduler().region(key).await?.region;
        let mut result = Err("it keeps splitting or merging".to_owned());
        for _ in 0..ATTEMPTS_MAX {
            let (id, compared) = (region.id, self.compare(region.id).await);
            region = self.admin.scheduler().region(key).await?.region;
            if region.id == id {
                result = compared.map_err(|error| error.to_string());
                break;
            }
        }
        let end = result
            .as_ref()
            .map_or(region.end_key, |done| done.end_key.clone());
        self.results.push((region.id, result));
        if !is_before(key, &end) {
            return Err(Error::Malformed("a region that ends before its key".into()));
        }
        Ok(end)
    }

    fn report(&self, global: &Global, has_finished: bool) -> Outcome {
        let count = |name| {
            self.results
                .iter()
                .filter(|one| verdict(one) == name)
                .count()
        };
        let [equal, different, incomplete] = ["equal", "different", "incomplete"].map(count);
        let json = json!({
            "verified": has_finished && equal == self.results.len(),
            "read_bytes": self.bar.position(),
            "regions": Vec::from_iter(self.results.iter().map(to_json)),
        });
        output::print(global.format, &json, || {
            let mut lines = Vec::from_iter(self.results.iter().flat_map(problems));
            lines.push(format!(
                "compared {} ({}): {equal} equal, {different} different, {incomplete} incomplete",
                output::count(self.results.len() as u64, "region"),
                output::bytes(self.bar.position())
            ));
            lines.join("\n")
        })?;
        match (different, incomplete) {
            _ if !has_finished => Ok(()),
            (0, 0) => Ok(()),
            (0, _) => Err(Failure::error(
                "some replicas were not compared: see `strata why`, and repeat the command",
            )),
            _ => Err(Failure::Silent(1)),
        }
    }
}

fn verdict((_, result): &Compared) -> &'static str {
    match result {
        Ok(done) if done.mismatch.is_some() => "different",
        Ok(done) if done.replicas.iter().all(|one| one.crc64.is_some()) => "equal",
        _ => "incomplete",
    }
}

fn problems((id, result): &Compared) -> Vec<String> {
    match result {
        Ok(done) => Vec::from_iter(describe(done).map(|line| format!("region {id}: {line}"))),
        Err(error) => vec![format!("region {id} was not compared: {error}")],
    }
}

/// Returns a line for each replica that was not compared, and for all others if they differ.
pub fn describe(done: &Comparison) -> impl Iterator<Item = String> {
    done.replicas.iter().filter_map(|replica| {
        let store = format!("store {}", replica.store_id);
        let Some(crc64) = replica.crc64 else {
            let error = replica.error.replace(char::is_control, " ");
            return Some(format!("{store} was not compared: {error}"));
        };
        let role = match &done.mismatch.as_ref()?.odd_stores[..] {
            [] => "is not part of a majority",
            odd if odd.contains(&replica.store_id) => "differs from the majority",
            _ => "agrees with the majority",
        };
        let (keys, index) = (output::count(replica.keys, "key"), replica.index);
        Some(format!(
            "{store} {role}: {keys} with checksum {crc64:016x} at index {index}"
        ))
    })
}

fn to_json(compared @ (id, result): &Compared) -> Value {
    let replicas = result
        .iter()
        .flat_map(|done| &done.replicas)
        .map(|replica| {
            json!({
                "store_id": replica.store_id,
                "index": replica.crc64.map(|_| replica.index),
                "keys": replica.crc64.map(|_| replica.keys),
                "checksum": replica.crc64.map(|crc64| format!("{crc64:016x}")),
                "error": Some(&replica.error).filter(|error| !error.is_empty()),
            })
        });
    let mismatch = result.iter().flat_map(|done| &done.mismatch);
    json!({
        "region_id": id,
        "result": verdict(compared),
        "odd_stores": Vec::from_iter(mismatch.flat_map(|found| &found.odd_stores)),
        "replicas": Vec::from_iter(replicas),
        "error": result.as_ref().err(),
    })
}
