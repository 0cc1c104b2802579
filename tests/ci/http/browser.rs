//! Loads a cluster's status page and key browser in a real browser.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use strata_tests::steps::browser::{Tab, open};
use strata_tests::{Cluster, eventually_sync, runs_alone, strata};

#[tokio::test(flavor = "multi_thread")]
async fn status_page_shows_cluster_health_in_a_browser() {
    let mut cluster = Cluster::start().await;
    let address = cluster.address(1);
    let assert_shows = async |path: &str, width: u32, flags: &[&str], text: &str| {
        eventually_sync(text, || {
            let seen = open(&address, path, width, flags);
            assert_eq!(seen.console_messages, Vec::<String>::new(), "{path}");
            let own = format!("http://{address}/");
            let is_other = |url: &&String| !url.starts_with(&own);
            let others: Vec<_> = seen.requests.iter().filter(is_other).collect();
            assert!(others.is_empty(), "{others:?}");
            assert!(seen.requests.iter().any(|url| url.ends_with(".css")));
            seen.elements
                .contains(text)
                .then_some(())
                .ok_or(seen.elements)
        })
        .await;
    };
    assert_shows("/", 1200, &[], "All keys are available").await;
    assert_shows("/", 360, &["--force-dark-mode"], "All keys are available").await;
    assert_shows("/regions/2", 1200, &[], "The replica on this node").await;
    assert_shows("/nodes/3", 1200, &[], "Open files").await;
    for command in [
        "keyspace create shop",
        "quota set --keyspace shop 1GiB",
        "operator pause",
    ] {
        let line = format!("--endpoints {} --timeout 2m {command}", cluster.address(2));
        strata(&Vec::from_iter(line.split(' ')), b"").expect(0);
    }
    let find = "/find?by=key&word=stock&mode=txn&keyspace=shop";
    assert_shows(find, 1200, &[], "all transactional keys of keyspace shop").await;
    let by_address = format!("/find?q={}", cluster.address(2));
    for (path, text) in [
        ("/find?q=region+2", "<h1>Region 2<"),
        ("/find?q=node+3", "<h1>Node 3<"),
        (&by_address, "<h1>Node 2<"),
        ("/find?q=%22stock", "name=\"word\" value=\"&quot;stock\""),
    ] {
        assert_shows(path, 1200, &[], text).await;
    }
    eventually_sync("the changes of another node's user", || {
        let page = cluster.page(1, "/")?.body;
        let (actions, _) = page.split_once("Problems and restarts").unwrap();
        for text in [
            "created keyspace",
            "policy: limit keyspace",
            "paused scheduling",
        ] {
            anyhow::ensure!(actions.contains(text), "{text}: {page}");
        }
        Ok(())
    })
    .await;
    for command in ["cluster set http-api on", "txn put <i>/a 1"] {
        let line = format!("--endpoints {address} --timeout 2m {command}");
        strata(&Vec::from_iter(line.split(' ')), b"").expect(0);
    }
    assert_shows("/find?q=%3Ci", 360, &[], ">&lt;i&gt;/</a>").await;
    cluster.kill(3);
    assert_shows("/", 1200, &[], "node 3 at").await;
    cluster.kill(2);
    let outage = "No key can be read or written.";
    assert_shows("/", 1200, &[], outage).await;
    // The status page must load without waiting for the two nodes that are down.
    let begun = std::time::Instant::now();
    assert!(cluster.page(1, "/").unwrap().body.contains(outage));
    assert!(!runs_alone() || begun.elapsed() < Duration::from_secs(10));
}

/// Publishes a node under `/strata/`, and returns that URL. Like nginx, it rewrites only requests.
fn proxy(node: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/strata/", listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let node = node.clone();
            thread::spawn(move || forward(client, &node));
        }
    });
    url
}

fn forward(mut client: TcpStream, node: &str) -> io::Result<()> {
    let lines = BufReader::new(&client).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\r\n");
    let head = head.replace("keep-alive", "close");
    let (Some(rest), Ok(mut node)) = (head.strip_prefix("GET /strata/"), TcpStream::connect(node))
    else {
        return client.write_all(b"HTTP/1.0 502 Bad Gateway\r\n\r\n<main>The proxy failed.</main>");
    };
    write!(node, "GET /{rest}\r\n\r\n")?;
    io::copy(&mut node, &mut client).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_work_under_a_subpath_and_are_never_silently_stale() {
    let mut cluster = Cluster::start().await;
    for command in ["cluster set http-api on", "txn put a/b 1"] {
        let line = format!("--endpoints {} --timeout 2m {command}", cluster.address(1));
        strata(&Vec::from_iter(line.split(' ')), b"").expect(0);
    }
    let url = proxy(cluster.address(1));
    let mut tab = Tab::open(&url);
    let click = |label| format!("[...document.links].find(a => a.text == '{label}').click()");
    let find = |text| format!("document.forms[0][0].value = '{text}'; document.forms[0].submit()");
    for (action, text) in [
        (String::new(), "All keys are available."),
        (click("node 2"), "Open files"),
        (find("region 2"), "Request latency"),
        (find("a/"), "Transactional keys"),
        (click("b"), "its region"),
        (click("its region"), "Request latency"),
        (click("Keys"), "Transactional keys"),
        (find("c"), "no such keys"),
        (click("StrataKV"), "All keys are available."),
    ] {
        tab.run(&action);
        tab.wait_for(text).await;
        let links = "[...document.querySelectorAll('a:not([href^=http])')].map(a => a.href)";
        let outside = tab.run(&format!(
            "{links}.filter(url => !url.startsWith('{url}')).join()"
        ));
        assert_eq!(outside, "", "{action}");
        let display = tab.run("getComputedStyle(document.querySelector('header')).display");
        assert_eq!(display, "flex", "the style sheet after {action}");
    }

    // The script selects the text again, because any new verdict clears the selection.
    let select = "getSelection().selectAllChildren(document.querySelector('td.text'))";
    tab.run(&format!("setInterval(() => {select}, 50)"));
    tab.wait_for("Updates are paused").await;
    cluster.kill(2);
    cluster.kill(3);
    tab.wait_for("No key can be read or written.").await;
    cluster.kill(1);
    tab.wait_for("the data shown is out of date").await;
    assert_eq!(tab.run("document.title"), "Not responding · StrataKV");
}
