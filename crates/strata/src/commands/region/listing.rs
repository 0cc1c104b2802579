//! Formats regions, with their size and load if those are known.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use strata_client::RegionInfo;
use strata_diagnosis::key_names::KeyNames;
use strata_proto::metapb::Peer;
use strata_proto::stratapb::{UsageFigures, UsageReport};

use crate::{figures, output, text};

pub struct Listing {
    pub names: KeyNames,
    /// The size of each region, in bytes.
    pub sizes: BTreeMap<u64, u64>,
    rates: BTreeMap<u64, UsageFigures>,
}

impl Listing {
    pub fn new(usage: Option<UsageReport>) -> Self {
        let usage = usage.unwrap_or_default();
        let (mut sizes, mut rates) = (BTreeMap::new(), BTreeMap::new());
        for region in &usage.regions {
            let figures = region.figures.unwrap_or_default();
            // A region must not look empty or idle because its leader has not responded.
            let has_responded = usage.stores.contains_key(&region.leader_store_id);
            if has_responded || figures.bytes > 0 {
                sizes.insert(region.region_id, figures.bytes);
            }
            if has_responded {
                rates.insert(region.region_id, figures);
            }
        }
        Listing {
            names: KeyNames::new(Some(&usage)),
            sizes,
            rates,
        }
    }

    pub fn json(&self, info: &RegionInfo) -> Value {
        let peer = |peer: &Peer| json!({ "peer_id": peer.id, "store_id": peer.store_id });
        let region = &info.region;
        let epoch = region.epoch();
        let json = json!({
            "region_id": region.id,
            "start_key_hex": hex::encode(&region.start_key),
            "end_key_hex": hex::encode(&region.end_key),
            "epoch": { "conf_ver": epoch.conf_ver, "version": epoch.version },
            "peers": region.peers.iter().map(peer).collect::<Vec<_>>(),
            "leader": info.leader.as_ref().map(peer),
            "size_bytes": self.sizes.get(&region.id),
        });
        figures::with_rates(json, self.rates.get(&region.id))
    }

    pub fn table(&self, regions: &[RegionInfo]) -> String {
        let mut head = vec!["region", "start", "end", "leader", "stores", "epoch"];
        if !self.sizes.is_empty() || !self.rates.is_empty() {
            head.push("size");
            head.extend(figures::RATE_COLUMNS);
        }
        let row = |info: &RegionInfo| {
            let region = &info.region;
            let epoch = region.epoch();
            let stores = region.peers.iter().map(|peer| peer.store_id.to_string());
            let [start, end] = self
                .names
                .bounds(&region.start_key, &region.end_key, text::escape);
            let mut row = vec![
                region.id.to_string(),
                start,
                end,
                info.leader
                    .map_or("none".into(), |leader| leader.store_id.to_string()),
                Vec::from_iter(stores).join(","),
                format!("{}.{}", epoch.conf_ver, epoch.version),
                figures::cell(self.sizes.get(&region.id).copied().map(output::bytes)),
            ];
            row.extend(figures::rate_cells(self.rates.get(&region.id)));
            row.truncate(head.len());
            row
        };
        output::table(&head, &Vec::from_iter(regions.iter().map(row)))
    }
}

#[cfg(test)]
mod tests {
    use strata_proto::stratapb::RegionUsage;

    use super::*;

    #[test]
    fn unknown_figures_are_not_shown_as_zero() {
        let regions = [RegionInfo {
            region: Default::default(),
            leader: None,
        }];
        let row = |usage| {
            let table = Listing::new(usage).table(&regions);
            Vec::from_iter(table.lines().last().unwrap().split_whitespace()).join(" ")
        };
        assert_eq!(row(None), "0 (first) (last) none 0.0");
        assert!(Listing::new(None).json(&regions[0])["size_bytes"].is_null());
        let figures = UsageFigures {
            bytes: 2048,
            reads_per_second: 7,
            ..UsageFigures::default()
        };
        let mut usage = UsageReport::default();
        usage.regions.push(RegionUsage {
            leader_store_id: 3,
            figures: Some(figures),
            ..RegionUsage::default()
        });
        assert!(row(Some(usage.clone())).ends_with("2.0 KiB - -"));
        usage.stores.insert(3, figures);
        assert!(row(Some(usage)).ends_with("2.0 KiB 7 0"));
    }
}
