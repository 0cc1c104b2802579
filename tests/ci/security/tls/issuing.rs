//! The files of `strata cert`, as OpenSSL and curl see them.

use strata_tests::strata;

use super::recipe::Recipe;

#[test]
fn renewal_keeps_the_name_hosts_and_key_and_ends_with_the_ca() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::from_guide();
    recipe.with_only_strata("strata cert node many --host '*.example.org,::1' --host 10.0.0.1");
    assert_eq!(recipe.shell("stat -c %a *.key | uniq"), "600\n");
    let show = |name: &str, what: &str| {
        recipe.shell(&format!("openssl x509 -in {name}.pem -noout {what}"))
    };
    for (name, purpose) in [("many", "sslserver"), ("shop", "sslclient")] {
        let identity = || {
            show(
                name,
                "-subject -pubkey -ext subjectAltName,extendedKeyUsage",
            )
        };
        let (before, serial) = (identity(), show(name, "-serial"));
        assert_eq!(before.contains("Server Authentication"), name == "many");
        std::fs::remove_file(recipe.files(name).key).unwrap();
        recipe.with_only_strata(&format!("strata cert renew {name} --days 9999"));
        assert_eq!(identity(), before);
        assert_ne!(show(name, "-serial"), serial);
        assert_eq!(show(name, "-enddate"), show("ca", "-enddate"));
        recipe.shell(&format!(
            "openssl verify -x509_strict -purpose {purpose} -CAfile ca.pem {name}.pem"
        ));
    }
}

#[test]
fn ca_from_openssl_issues_and_renews_certificates() {
    if !strata_tests::has_tools("TLS", &["openssl"]) {
        return;
    }
    let recipe = Recipe::new(&[]);
    recipe.issue(&[]);
    recipe.with_only_strata("strata cert user late; strata cert renew node1");
    recipe.shell("openssl verify -CAfile ca.pem late.pem");
    recipe.shell("openssl verify -CAfile ca.pem -purpose sslserver -verify_ip 127.0.0.1 node1.pem");
}

#[test]
fn bad_input_to_cert_changes_no_file() {
    let recipe = Recipe::from_guide();
    recipe.with_only_strata("strata cert ca --dir other; strata cert user foreign --dir other");
    recipe.shell(
        "cp other/foreign.pem .; cp ca.key other; mv admin.pem renamed.pem; echo >empty.pem",
    );
    recipe.shell("cat shop.key >>shop.pem");
    let contents = || recipe.shell("find . -type f | sort | xargs cksum");
    let (before, ca) = (contents(), recipe.files("ca").ca);
    for (dir, command, code, reason) in [
        ("", "ca", 3, "ca.key already exists"),
        ("", "user admin", 3, "admin.key already exists"),
        ("", "user renamed", 3, "renamed.pem already exists"),
        ("", "user ca", 2, "cannot be `ca`"),
        ("", "user other/shop", 2, "slash"),
        ("", "user new --days 0", 2, "--days"),
        ("", "node new", 2, "--host"),
        ("", "node new --host node.example:2379", 3, "without a port"),
        ("", "node new --host *.svc", 3, "not a host name"),
        ("", "renew shop", 3, "would drop"),
        ("", "renew foreign", 3, "does not verify"),
        ("", "renew renamed", 3, "another name"),
        ("", "renew empty", 3, "not a certificate"),
        ("other", "user new", 3, "does not verify"),
        ("absent", "user new", 3, "strata cert ca"),
    ] {
        let dir = ca.with_file_name(dir);
        let mut args = vec!["cert", "--dir", dir.to_str().unwrap()];
        args.extend(command.split(' '));
        let error = strata(&args, b"").expect(code).stderr;
        assert!(error.contains(reason), "{command}: {error}");
    }
    assert_eq!(contents(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn file_for_browsers_opens_the_status_page() {
    if !strata_tests::has_tools("TLS", &["curl"]) {
        return;
    }
    let recipe = Recipe::from_guide();
    let mut cluster = recipe.start(1);
    cluster.wait_ready().await;
    let export = "openssl pkcs12 -export -in admin.pem -inkey admin.key -out admin.p12";
    recipe.shell(&format!("{export} -passout pass:secret"));
    let status = recipe.shell(&format!(
        "curl -sS -m 60 -o page -w '%{{http_code}}' --cacert ca.pem --cert-type P12 --cert admin.p12:secret https://{}/",
        cluster.address(1)
    ));
    assert_eq!(status, "200");
}
