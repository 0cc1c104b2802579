//! Checks that the write metrics in `/metrics` match the writes that the test performs.

use super::*;

/// Returns a write stage's count and its sum in seconds, from the `/metrics` page.
fn stage_of(page: &str, stage: &str) -> (u64, f64) {
    let figure = |kind: &str| {
        let name = format!("strata_store_write_stage_seconds_{kind}{{stage=\"{stage}\"}} ");
        let mut found = page.lines().filter_map(|line| line.strip_prefix(&name));
        let value = found.next().unwrap_or_else(|| panic!("no {name}: {page}"));
        assert_eq!(found.next(), None, "{name} twice");
        value.parse::<f64>().unwrap()
    };
    (figure("count") as u64, figure("sum"))
}

/// Checks that every metric used by the alerts and the dashboard in `monitoring/` is exported.
async fn assert_monitored_metrics_exist(served: &TestNode) {
    // Some metrics appear only after the `overview` thread has run once.
    while !served
        .get_page("/metrics")
        .await
        .contains("strata_finding{")
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let page = served.get_page("/metrics").await;
    let mut named = std::collections::BTreeSet::new();
    for file in ["alerts.yml", "grafana.json"] {
        let dir = "../../monitoring/";
        let text = std::fs::read_to_string(format!("{dir}{file}")).unwrap();
        let words = text.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
        let words =
            words.filter(|word| word.starts_with("strata_") || word.starts_with("process_"));
        named.extend(words.map(str::to_owned));
    }
    assert!(named.len() > 10, "{named:?}");
    for name in named {
        let family = ["_bucket", "_sum", "_count"];
        let family = family.iter().find_map(|end| name.strip_suffix(end));
        let line = format!("# TYPE {} ", family.unwrap_or(&name));
        assert!(page.contains(&line), "{name} is not on the page: {page}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_stage_metrics_add_up_to_the_total_latency() {
    const PUTS: u64 = 20;
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let mut pd = PdClient::new(channel.clone());
    let mut tikv = TikvClient::new(channel);
    let context = context(&mut pd, b"k").await;
    let begun = Instant::now();
    for _ in 0..PUTS {
        let put = RawPutRequest {
            context: Some(context.clone()),
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            ..Default::default()
        };
        let response = tikv.raw_put(put).await.unwrap().into_inner();
        assert_eq!(response, RawPutResponse::default());
    }
    // Poll, because the last put is counted only after its response has been sent.
    let deadline = Instant::now() + Duration::from_secs(60);
    let (page, total) = loop {
        let page = served.get_page("/metrics").await;
        let stages = [
            "inbox",
            "propose",
            "commit",
            "apply_queue",
            "apply_write",
            "reply",
        ]
        .map(|stage| stage_of(&page, stage));
        let (counted, total) = stage_of(&page, "total");
        let all = counted == PUTS && stages.iter().all(|(count, _)| *count == PUTS);
        let sum: f64 = stages.iter().map(|(_, seconds)| seconds).sum();
        // All values are whole microseconds, so the sum must match except for rounding errors.
        if all && (sum - total).abs() < 1e-9 {
            break (page, total);
        }
        assert!(Instant::now() < deadline, "{sum} s of {total} s: {page}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_monitored_metrics_exist(&served).await;
    // The puts ran one at a time, so the sum of their latencies cannot exceed the elapsed time.
    let later = begun.elapsed().as_secs_f64();
    assert!(total > 0.0 && total <= later, "{total} s of {later} s");
    for stage in ["log_queue", "log_write"] {
        let (count, seconds) = stage_of(&page, stage);
        assert!(
            count >= PUTS,
            "{stage}: each sequential put has its own log batch"
        );
        assert!(seconds <= 60.0 * 60.0, "{stage}: {seconds} s");
    }
    served.stop().await;
}
