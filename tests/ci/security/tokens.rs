//! The life of a token, in a program and in a browser.

use futures::future::join_all;
use serde_json::Value;
use strata_tests::{Cluster, eventually_sync};

use super::visitor::{NODE_USER, Seen, Visitor, admin, try_admin};

/// More than a node serves to unidentified callers, as connections and as requests on one of them.
const MANY: usize = 70;

#[tokio::test(flavor = "multi_thread")]
async fn token_has_the_rights_of_its_user_until_it_ends() {
    let cluster = Cluster::start_shared().await;
    admin(&cluster, "cluster set http-api on");
    let [token, other] =
        ["alice", "bob"].map(|user| admin(&cluster, &format!("token create {user}")));
    let nobody = Visitor::connect(&cluster, 3, None).await;
    let (alice, bob) = (nobody.with_token(&token), nobody.with_token(&other));
    alice.wait_for("PUT /api/txn/alice/k", 204, "").await;
    bob.wait_for("GET /api/txn/alice/k", 403, r#"user \"bob\""#)
        .await;
    nobody.wait_for("GET /api/txn/alice/k", 403, "Bearer").await;
    // A token outranks the certificate of a proxy, even that of a node.
    let proxy = Visitor::connect(&cluster, 2, Some(NODE_USER)).await;
    (proxy
        .with_token(&other)
        .wait_for("GET /api/txn/alice/k", 403, ""))
    .await;

    let mut connections = Vec::new();
    for _ in 0..MANY {
        let visitor = Visitor::connect(&cluster, 3, None).await.with_token(&other);
        visitor.wait_for("GET /api/openapi.json", 200, "").await;
        connections.push(visitor);
    }
    connections[0]
        .wait_for("GET /api/openapi.json", 200, "")
        .await;

    browser_logs_in_and_out(&nobody, &token).await;
    revocation_ends_only_the_requests_of_its_token(&cluster, &alice, &bob, &token).await;

    // A watch may begin too late for the shortest life, so try longer ones.
    for seconds in [2, 8, 32] {
        let brief = admin(&cluster, &format!("token create bob --ttl {seconds}"));
        let brief = nobody.with_token(&brief);
        let watch = Seen::read(brief.open("GET /api/watch?key=bob/k", "").await, |_| false).await;
        if watch.status == 200 {
            brief
                .wait_for("GET /api/txn/bob/k", 401, "has expired")
                .await;
            break;
        }
        assert!(seconds < 32, "{watch:?}");
    }
    let list = admin(&cluster, "token list --format json");
    let tokens: Vec<Value> = serde_json::from_str(&list).unwrap();
    let kept = tokens
        .iter()
        .find(|token| token["expires"].is_null())
        .unwrap();
    assert_eq!(
        (&kept["user"], &kept["expired"]),
        (&"bob".into(), &false.into())
    );

    // Without access control, the token would have all rights.
    admin(&cluster, "auth disable");
    bob.wait_for("GET /api/txn/alice/k", 401, "auth enable")
        .await;
    let revoke = format!("token revoke {}", kept["id"].as_str().unwrap());
    admin(&cluster, &revoke);
    try_admin(&cluster, &revoke).expect(1);
}

async fn browser_logs_in_and_out(nobody: &Visitor, token: &str) {
    let browser = nobody.with("accept", "text/html");
    let sent = browser.send("GET /api/browse?prefix=alice/", "").await;
    assert_eq!(
        sent.header("location"),
        "../login?/api/browse?prefix=alice/"
    );
    browser.wait_for("GET /login", 200, r#"name="token""#).await;

    let form = format!("token={token}");
    for (name, value) in [("sec-fetch-site", "same-site"), ("origin", "null")] {
        let refused = browser
            .with(name, value)
            .send("POST /login", form.clone())
            .await;
        assert_eq!((refused.status, refused.header("set-cookie")), (403, ""));
    }
    let own = browser.with("sec-fetch-site", "same-origin");
    let wrong = own.send("POST /login", format!("{form}0")).await;
    assert!(
        wrong.status == 403 && !wrong.body.contains(token),
        "{wrong:?}"
    );
    for (wanted, next) in [
        ("/", "./api/browse"),
        ("///other.example", ".///other.example"),
    ] {
        let accepted = own
            .send(&format!("POST /login?{wanted}"), form.clone())
            .await;
        assert_eq!((accepted.status, accepted.header("location")), (303, next));
        let (cookie, attributes) = accepted.header("set-cookie").split_once("; ").unwrap();
        assert_eq!(attributes, "Path=/; Secure; HttpOnly; SameSite=Lax");
        // Whoever obtains the cookie cannot write.
        let (_, key) = cookie.split_once('=').unwrap();
        nobody
            .with_token(key)
            .wait_for("PUT /api/txn/alice/k", 401, "")
            .await;
        nobody
            .with("cookie", cookie)
            .wait_for("PUT /api/txn/alice/k", 403, "")
            .await;
    }
    let inside = own.logged_in(token).await;
    inside
        .wait_for("GET /api/browse?prefix=alice/", 200, "alice/")
        .await;
    let out = inside.send("POST /login", "").await;
    assert!(out.header("set-cookie").contains("=; Max-Age=0"), "{out:?}");
}

/// Both visitors share one connection to node 3.
async fn revocation_ends_only_the_requests_of_its_token(
    cluster: &Cluster,
    alice: &Visitor,
    bob: &Visitor,
    token: &str,
) {
    let watch = async |visitor: &Visitor, key: &str| {
        let line = format!("GET /api/watch?key={key}");
        let opened = strata_tests::eventually("a watch", || async {
            let response = visitor.open(&line, "").await;
            match response.status().is_success() {
                true => Ok(response),
                false => Err(response.status()),
            }
        });
        opened.await
    };
    let watches = join_all((0..MANY).map(|_| watch(alice, "alice/k"))).await;
    let spared = watch(bob, "bob/k").await;
    let read = alice.wait_for("GET /api/txn/alice/k", 200, "").await;
    let version = read.header("etag").trim_matches('"');
    let wait = format!("GET /api/txn/alice/k?after={version}&wait=60");
    // The node reads the requests of a connection in order, so the last response shows that it has
    // begun the wait.
    let revoke = async {
        alice.wait_for("GET /api/openapi.json", 200, "").await;
        admin(cluster, &format!("token revoke {token}"));
    };
    let (waited, ()) = tokio::join!(biased; alice.send(&wait, ""), revoke);
    assert_eq!(
        (waited.status, waited.header("www-authenticate")),
        (401, "Bearer")
    );
    assert!(
        waited.body.contains(r#""code":"invalid-token""#),
        "{waited:?}"
    );
    join_all(
        watches
            .into_iter()
            .map(|watch| Seen::read(watch, |_| false)),
    )
    .await;

    bob.wait_for("PUT /api/txn/bob/k", 204, "").await;
    let has_put = |body: &str| body.contains(r#""type":"put""#);
    assert!(has_put(&Seen::read(spared, has_put).await.body));
    eventually_sync("the watches to be freed", || {
        let watchers = cluster.metric(3, "strata_http_api_watchers");
        (watchers == 0.0).then_some(()).ok_or(watchers)
    })
    .await;
}
