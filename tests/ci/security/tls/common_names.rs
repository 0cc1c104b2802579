//! Certificates with several common names.

use strata_client::{Options, RawClient, Security};
use strata_tests::tls_flags;
use strata_tests::{eventually, eventually_sync, strata};

use super::recipe::Recipe;

#[tokio::test(flavor = "multi_thread")]
async fn last_common_name_is_the_user_unless_an_administrator_chooses_the_first() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[]);
    recipe.issue(&[
        ("/CN=$name", "/CN=admin/CN=$name"),
        ("node1 node2 node3", ""),
        ("admin shop billing", "shop"),
    ]);
    let mut cluster = recipe.start(1);
    cluster.wait_ready().await;
    recipe.follow(&cluster, "Add users");
    recipe.follow(&cluster, "Enable access control");
    let address = cluster.address(1);
    let run = |user: &str, command: &str| {
        let flags = tls_flags(&recipe.files(user));
        let mut args = vec!["--endpoints", &address, "--timeout", "60"];
        args.extend(flags.iter().map(String::as_str).chain(command.split(' ')));
        strata(&args, b"")
    };
    run("shop", "kv put shop/a 1").expect(0);
    let refused = run("shop", "user list").expect(3);
    assert!(refused.stderr.contains("permission denied"), "{refused:?}");

    run("admin", "auth common-name first").expect(0);
    let security = Some(Security::read(recipe.files("shop")).unwrap().into());
    let open = RawClient::connect_with(&[&address], Options::default(), security)
        .await
        .unwrap();
    eventually("a put as the administrator", || open.put(b"other", "1")).await;
    eventually_sync("the certificate to be named", || {
        let why = run("admin", "why");
        why.stdout
            .contains("/CN=admin/CN=shop")
            .then_some(())
            .ok_or(why)
    })
    .await;
    let refused = run("shop", "auth common-name last");
    assert!(refused.stderr.contains("lock out you"), "{refused:?}");

    run("admin", "auth common-name last").expect(0);
    let refused = open.put(b"other", "2").await.unwrap_err();
    assert!(
        refused.to_string().contains("permission denied"),
        "{refused}"
    );
    cluster.wait_no_finding(1, "certificate-ambiguous").await;
}
