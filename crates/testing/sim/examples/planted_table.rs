//! Prints how many seeds the simulator needs to find each planted fault (a deliberately added bug).
//!
//! Each fault is run on several disjoint ranges of seeds, from the start of a range until a checker
//! reports a violation. The table shows the median number of seeds, and how often each violation
//! was found.
//!
//! Usage: `planted_table [--ranges N] [--first SEED] [WORDS]`. Each range has 1,000 seeds. With
//! WORDS, only the faults whose names contain these words are run.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use strata_planted_faults::{Fault, plant};
use strata_sim::Violation;
use strata_sim::swarm::Plan;

/// Distance between the first seeds of two consecutive seed ranges.
const RANGE: u64 = 1_000;
/// A fault must be found within this many seeds.
const SEEDS_MAX: u64 = 1_000;

/// The result of searching one range of seeds for one fault.
#[derive(Clone, Debug)]
struct Found {
    /// Number of seeds until the fault was found; `None` if it was not found within [`SEEDS_MAX`].
    seeds: Option<u64>,
    /// Name and text of the violation.
    what: (String, String),
}

fn run_range(fault: Fault, first: u64) -> Found {
    let _planting = plant(Some(fault));
    for count in 0..SEEDS_MAX {
        if let Err(failure) = Plan::draw_for(fault, first + count).run() {
            let nothing = plant(None);
            if let Err(failure) = Plan::draw_for(fault, first + count).run() {
                panic!("seed {} is not clean: {failure}", first + count);
            }
            drop(nothing);
            let violation = &failure.violations[0];
            if matches!(violation, Violation::RunStopped(_)) {
                continue;
            }
            let name = format!("{violation:?}");
            let end = name.find([' ', '(']).unwrap_or(name.len());
            return Found {
                seeds: Some(count + 1),
                what: (name[..end].to_owned(), violation.to_string()),
            };
        }
    }
    Found {
        seeds: None,
        what: Default::default(),
    }
}

fn main() -> ExitCode {
    let mut ranges = 5;
    let mut first = 100_000;
    let mut words = String::new();
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut number = || arguments.next().and_then(|text| text.parse().ok());
        match argument.as_str() {
            "--ranges" => ranges = number().unwrap_or(ranges),
            "--first" => first = number().unwrap_or(first),
            other => words = other.to_owned(),
        }
    }
    let faults: Vec<Fault> = Fault::ALL
        .iter()
        .copied()
        .filter(|fault| fault.name().contains(&words))
        .collect();
    let jobs: Vec<(usize, u64)> = (0..faults.len())
        .flat_map(|fault| (0..ranges).map(move |range| (fault, first + range * RANGE)))
        .collect();
    let next = AtomicUsize::new(0);
    let found: Mutex<BTreeMap<(usize, u64), Found>> = Mutex::default();
    let threads = std::thread::available_parallelism().map_or(1, |count| count.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(&(fault, from)) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let one = run_range(faults[fault], from);
                    eprintln!("{}: from {from}: {one:?}", faults[fault].name());
                    let mut found = found
                        .lock()
                        .expect("no thread panics while holding the lock");
                    found.insert((fault, from), one);
                }
            });
        }
    });
    let found = found
        .into_inner()
        .expect("no thread panics while holding the lock");
    println!("| fault | median seeds | most | found by |");
    println!("|---|---|---|---|");
    let mut all = true;
    for (place, fault) in faults.iter().enumerate() {
        let of_fault = found
            .range((place, 0)..=(place, u64::MAX))
            .map(|(_, one)| one);
        let mut seeds: Vec<Option<u64>> = Vec::new();
        let mut by: BTreeMap<&str, usize> = BTreeMap::new();
        for one in of_fault {
            seeds.push(one.seeds);
            if one.seeds.is_some() {
                *by.entry(&one.what.0).or_default() += 1;
            }
        }
        all &= seeds.iter().all(Option::is_some);
        // If the fault was not found in a range of seeds, that range sorts last, as if it had
        // needed the most seeds.
        seeds.sort_by_key(|seeds| seeds.unwrap_or(u64::MAX));
        let show = |seeds: Option<u64>| {
            seeds.map_or_else(|| format!("over {SEEDS_MAX}"), |seeds| seeds.to_string())
        };
        let by: Vec<String> = by
            .iter()
            .map(|(name, count)| format!("{name} {count}"))
            .collect();
        println!(
            "| {} | {} | {} | {} |",
            fault.name(),
            show(seeds[seeds.len() / 2]),
            show(seeds[seeds.len() - 1]),
            by.join(", ")
        );
    }
    if all {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
