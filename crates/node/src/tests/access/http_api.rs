//! Tests which requests reach the HTTP API, and as whom.

use http_body_util::BodyExt as _;
use strata_net::http_get;
use strata_proto::stratapb::HttpApiRequest;
use tonic::codegen::Service as _;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_api_runs_as_the_user_of_the_certificate() {
    let cluster = Secured::start_enabled(1).await;
    let get = async |user: Option<&str>, path: &str| {
        let security = user.map(|user| cluster.security(user));
        http_get(&cluster.nodes[0].address, path, TIMEOUT, security.as_ref())
            .await
            .unwrap()
    };
    let (_, problem) = get(Some("app"), "/api/kv/a/1").await;
    assert!(problem.contains(r#""code":"disabled""#), "{problem}");
    let mut tools = StrataClient::new(cluster.channel("admin", 1).await);
    until(
        async || match tools.http_api(HttpApiRequest { enable: Some(true) }).await {
            Ok(response) if response.get_ref().unconfirmed.is_empty() => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;

    let mut http2 = cluster.channel("app", 1).await;
    std::future::poll_fn(|context| http2.poll_ready(context))
        .await
        .unwrap();
    let request = axum::http::Request::get("/api/kv/b").header("strata-caller", "admin");
    let response = http2
        .call(request.body(tonic::body::Body::empty()).unwrap())
        .await
        .unwrap();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert!(contains(&body, r#""code":"denied""#), "{body:?}");
    assert_eq!(get(Some("app"), "/api/kv/a/1").await.0, 404);
    assert_eq!(get(Some("admin"), "/api/kv/b").await.0, 404);

    cluster.change(Change::RemoveUser("app".to_owned())).await;
    for user in [Some("app"), None] {
        let (status, problem) = get(user, "/api/kv/a").await;
        assert_eq!(status, 403);
        assert!(problem.contains(r#""code":"denied""#), "{problem}");
    }
    let (_, page) = get(Some("admin"), "/metrics").await;
    assert!(page.contains("strata_http_api_watchers 0"));
    assert!(page.contains(r#"strata_http_api_responses_total{status="403"} 4"#));
    cluster.stop().await;
}
