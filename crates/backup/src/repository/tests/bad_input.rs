//! Malformed objects, names and settings. No test here sends a request.

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message;

use super::*;
use crate::repository::Repository;
use crate::repository::format::decode_page;
use crate::repository::store::describe;

#[test]
fn fuzz_repository_objects() {
    let (intact, base) = simulate(8, async |world| {
        world.follow_once().await;
        let head = world.repository().view().await.unwrap().head;
        (world.objects.take(), head.manifest.bases[0])
    });
    let mut names = Vec::from_iter(intact.keys().copied());
    // Only the last entry can change without breaking the chain.
    names.extend([Name::Entry(base.last_number); 10]);
    strata_mutator::run("repository objects", 600, |mutator| {
        let name = *mutator.pick(&names);
        let seed = if matches!(name, Name::Part(..)) {
            base.entry_checksum
        } else {
            0
        };
        let damaged = mutator.bytes(&intact[&name]);
        assert_eq!(
            damaged == intact[&name],
            Object::open(name, seed, damaged.into()).is_ok()
        );

        let mut object = Object::open(name, seed, intact[&name].clone()).unwrap().0;
        if mutator.one_in(2)
            && let Some(frame) = object.pages.pop()
        {
            let _ = decode_page(name, &mutator.bytes(&frame));
            let page = mutator.message(&decode_page(name, &frame).unwrap().encode_to_vec());
            object
                .pages
                .push(zstd::bulk::compress(&page, 1).unwrap().into());
        } else {
            object =
                Object::decode(&mutator.message(&object.encode_to_vec())[..]).unwrap_or_default();
        }
        // With a valid checksum, any result is acceptable, except a panic or a hang.
        simulate(0, async |world| {
            world.objects.replace(intact.clone());
            world
                .objects
                .borrow_mut()
                .insert(name, object.seal(name, seed).0);
            let _ = world.repository().verify(&std::env::temp_dir(), &()).await;
            let _ = world
                .extract(*mutator.pick(&[None, Some(base.to_ts)]), None, true)
                .await;
        });
    });
}

#[test]
fn fuzz_object_names_and_locations() {
    strata_mutator::run("object names", 5000, |mutator| {
        let (one, other) = (mutator.number() >> 2, mutator.number() >> 2);
        for name in [Name::Entry(one), Name::Part(one, other), Name::Cursors] {
            assert_eq!(Name::parse(&name.to_string()), Some(name));
            let text = mutator.damaged_text(&name.to_string());
            assert!(Name::parse(&text).is_none_or(|name| name.to_string() == text));
        }
        let location = format!("s3://{}", mutator.damaged_text("bucket/some/path"));
        let endpoint = mutator.damaged_text("https://127.0.0.1:1");
        refusal(&location, &[("AWS_ENDPOINT_URL", &endpoint)]);
    });
}

fn refusal(location: &str, variables: &[(&str, &str)]) -> String {
    let variables = BTreeMap::from_iter(
        variables
            .iter()
            .map(|&(name, value)| (name.into(), value.into())),
    );
    Repository::new(Path::new(location), &variables, false)
        .err()
        .unwrap()
        .to_string()
}

#[test]
fn bad_input_s3_settings_are_refused_without_repeating_secrets() {
    for (location, variable, reason) in [
        ("s3://b/p", ("AWS_REGION", "r"), "--s3-role"),
        ("s3://b/p", ("AWS_ACCESS_KEY_ID", ""), "--s3-role"),
        (
            "s3://b/p",
            ("AWS_SESSION_TOKEN", "hidden\n2"),
            "invalid characters",
        ),
        ("s3://b/p", ("AWS_REGION", "a b"), "invalid characters"),
        (
            "s3://b/p",
            ("AWS_ENDPOINT_URL", "https://a:hidden@localhost"),
            "without credentials",
        ),
        (
            "s3://b/p",
            ("AWS_ENDPOINT_URL", "localhost:1"),
            "must be a URL",
        ),
        (
            "s3://b/p",
            ("AWS_ENDPOINT_URL", "http://localhost"),
            "AWS_ALLOW_HTTP",
        ),
        ("s3://a:hidden@b/p", ("", ""), "without credentials"),
        ("s3://b/p?key=hidden", ("", ""), "without credentials"),
        ("s3://", ("", ""), "s3://BUCKET/PATH"),
        ("gs://hidden", ("", ""), "s3://BUCKET/PATH"),
    ] {
        let text = refusal(location, &[variable, ("AWS_SECRET_ACCESS_KEY", "hidden")]);
        assert!(text.contains(reason) && !text.contains("hidden"), "{text}");
    }
    let response = "403 for\nhidden: <Error><Code>Denied</Code><Bytes>68 69</Bytes></Error>";
    assert_eq!(
        describe(&std::io::Error::other(response), &["hidden".into()]),
        "403 for [secret]: Denied"
    );
}
