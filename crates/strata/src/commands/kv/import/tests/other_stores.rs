//! Tests importing the exports of Redis, etcd and Consul.

use super::*;

const HEADER: &str = r#""header":{"cluster_id":14841639068965178418,"revision":5,"raft_term":2}"#;
const KVS: &str = r#""kvs":[{"key":"L2E=","create_revision":2,"version":1,"value":"/wA="},{"key":"Yg==","value":"eA==","lease":7587869837712345678},{"key":"Yw==","version":1}]"#;

fn import(name: &str, content: &str, dialect: &str) -> Result<Vec<String>, String> {
    let rows = imported(name, content.as_bytes(), &["--dialect", dialect])?;
    let rows = rows.iter().map(|row| row.split_once(": ").unwrap().1);
    Ok(rows.map(str::to_owned).collect())
}

fn notes(content: &str, dialect: &str) -> String {
    let opened = open("-", content.as_bytes(), &["--dialect", dialect]);
    let (mut input, mut records, hex) = opened.map_err(message).unwrap();
    while let Ok(Some(_)) = records.next(&mut input, hex) {}
    records.skipped("-").unwrap_or_default()
}

fn refusal(name: &str, content: &str, dialect: &str) -> String {
    import(name, content, dialect).map_or_else(|error| error, |rows| rows.join("\n"))
}

#[test]
fn etcd_is_decoded_however_it_is_laid_out_and_a_lease_is_reported() {
    let plain = format!("{{{HEADER},{KVS},\"count\":3}}\n");
    let sorted: serde_json::Value = serde_json::from_str(&plain).unwrap();
    let pretty = format!("\u{feff}{sorted:#}\n").replace('\n', "\r\n");
    for content in [&plain, &pretty] {
        let rows = import("export", content, "etcd").unwrap();
        assert_eq!(rows, [r"/a=\xff\x00/0", "c=/0"]);
        assert!(notes(content, "etcd").contains("skipped 1 key with a lease"));
    }
    assert_eq!(import("-", &format!("{{{HEADER}}}"), "etcd"), Ok(vec![]));
}

#[test]
fn partial_or_other_export_is_not_taken_for_that_of_etcd() {
    let whole = format!("{{{HEADER},{KVS},\"count\":3}}");
    for (content, cause) in [
        (format!("{{{HEADER},{KVS},\"more\":true}}"), "lacks keys"),
        (format!("{{{HEADER},\"count\":3}}"), "lacks keys"),
        (whole.replace("value", "other"), "without --keys-only"),
        (whole.repeat(2), "not one whole output"),
        (whole.replace("L2E=", "/a"), "the key is not base64"),
        (format!("{{{HEADER},\"leases\":[]}}]"), "not one whole"),
        (r#"[{"key":"YQ=="}]"#.into(), "not one whole output"),
    ] {
        let found = refusal("-", &content, "etcd");
        assert!(found.contains(cause), "{content}: {found}");
    }
    for cut in 0..whole.len() {
        let found = refusal("-", &whole[..cut], "etcd");
        let causes = ["not one whole", "truncated", "not a row", "no values"];
        assert!(causes.iter().any(|it| found.contains(it)), "{cut}: {found}");
    }
    let rows = imported("-", whole.as_bytes(), &[]).unwrap();
    assert!(rows[0].contains("need --dialect"), "{rows:?}");
}

#[test]
fn consul_has_plain_keys_and_its_flags_are_reported() {
    let content = "[\n\t{\n\t\t\"key\": \"é/a\",\n\t\t\"flags\": 42,\n\t\t\"value\": \"MQ==\"\n\t},\n\
        \t{\"key\": \"é/\", \"flags\": 0, \"value\": null}\n]\n";
    assert_eq!(
        import("-", content, "consul").unwrap(),
        ["é/a=1/0", "é/=/0"]
    );
    assert!(notes(content, "consul").contains("dropped the flags of 1 key"));
    let own = r#"{"key":"a","value":"text"}"#;
    assert!(refusal("-", own, "consul").contains("it has no flags"));
}

#[test]
fn redis_expiry_means_the_same_in_each_field_and_format() {
    for (field, cell, ttl) in [
        ("ttl", "-1", Some(0)),
        ("pttl", "-1", Some(0)),
        ("expires_at", "-1", Some(0)),
        ("ttl", "60", Some(60)),
        ("ttl", "60.0", Some(60)),
        ("pttl", "1", Some(1)),
        ("pttl", "60001", Some(61)),
        ("ttl", "0", None),
        ("pttl", "-2", None),
        ("expires_at", "0", None),
        ("expires_at", "1000000000", None),
    ] {
        let expected = Vec::from_iter(ttl.map(|ttl| format!("a=1/{ttl}")));
        let upper = field.to_uppercase();
        for content in [
            format!(r#"{{"key":"a","value":"1","{field}":{cell}}}"#),
            format!(r#"[{{"{field}":"{cell}","key":{{"hex":"61"}},"value":1}}]"#),
            format!("key,value,{field}\na,1,{cell}\n"),
            format!("Sessions\r\n{upper};Key;Value\r\n;;\r\n{cell};a;1\r\n"),
        ] {
            assert_eq!(
                import("-", &content, "redis"),
                Ok(expected.clone()),
                "{content}"
            );
            let is_noted = notes(&content, "redis").contains("skipped 1 key that had expired");
            assert_eq!(is_noted, ttl.is_none(), "{content}");
        }
    }
    let vanished = r#"{"key":"a","value":null,"ttl":-2}"#;
    assert_eq!(import("-", vanished, "redis"), Ok(vec![]));
}

#[test]
fn age_of_a_redis_export_is_not_added_to_an_absolute_expiry() {
    let now = || jiff::Timestamp::now().as_second();
    let at = now() + 86_400;
    let content = format!(r#"{{"key":"a","value":"1","expires_at":{at}}}"#);
    let rows = import("-", &content, "redis").unwrap();
    let ttl: i64 = rows[0].rsplit_once('/').unwrap().1.parse().unwrap();
    assert!((at - now()..=86_400).contains(&ttl), "{ttl}");
}

#[test]
fn unclear_redis_expiry_is_refused() {
    for (content, cause) in [
        (r#"{"key":"a","value":"1"}"#, "exactly one of"),
        (
            r#"{"key":"a","value":"1","ttl":1,"pttl":1}"#,
            "exactly one of",
        ),
        ("key,value\na,1\n", "exactly one of"),
        ("key,value,ttl\na,1,-3\n", "ttl must be -1"),
        ("key;value;ttl\na;1;86.400\n", "a whole number"),
        ("key;value;pttl\na;1;600.000\n", "a whole number"),
        (
            "key,value,expires_at\na,1,2030-01-01\n",
            "expires_at must be -1",
        ),
        ("key,value,expires_at\na,1,1900000000000\n", "in seconds"),
        ("a\t1\t60\n", "add --rows csv"),
    ] {
        let found = refusal("-", content, "redis");
        assert!(found.contains(cause), "{content}: {found}");
    }
}
