//! The browser's use of the API. `tests/http_api/browser.py` tests its pages against a cluster.

use std::collections::BTreeMap;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use parking_lot::Mutex;
use serde_json::json;

use super::*;

/// A fake HTTP API whose keys never end. Each scan returns 100 keys, all in one folder that sorts
/// after the scan's start key.
#[derive(Default)]
struct Endless {
    /// The user and the host of each request.
    requests: Mutex<Vec<(Option<String>, String)>>,
}

impl DataApi for Endless {
    fn serve(&self, user: Option<String>, request: ApiRequest) -> BoxFuture<'static, ApiResponse> {
        let host = request.headers()["host"].to_str().unwrap().to_owned();
        self.requests.lock().push((user, host));
        let query = Query::<BTreeMap<String, String>>::try_from_uri(request.uri()).unwrap();
        let start = query.get("start").cloned().unwrap_or_default();
        let items = (0..100).map(|number| json!({ "key": format!("{start}f/{number:02}") }));
        let page = json!({ "items": Vec::from_iter(items), "next": "?" });
        std::future::ready(ApiResponse::new(page.to_string().into())).boxed()
    }

    fn watchers(&self) -> usize {
        0
    }

    fn memory_used(&self) -> usize {
        0
    }
}

/// Requests a folder as HTTP/2 does, with the host in the URL.
async fn open(browser: &Browser) -> ApiResponse {
    let request = Request::get("http://kv.example/api/browse?kind=txn");
    let request = request.body(Body::empty()).unwrap();
    browser.serve(Some("ann".into()), request).await
}

#[tokio::test]
async fn each_folder_costs_one_read_as_the_viewer_and_reads_are_limited() {
    let api = Arc::new(Endless::default());
    let body = open(&Browser::new(api.clone())).await.into_body();
    let page = String::from_utf8(to_bytes(body, 1 << 20).await.unwrap().into()).unwrap();
    let request = (Some("ann".to_owned()), "kv.example".to_owned());
    assert_eq!(*api.requests.lock(), vec![request; folder::READS_MAX]);
    assert_eq!(page.matches("class=\"folder\"").count(), folder::READS_MAX);
    assert!(page.contains("Next page"), "{page}");
}

#[tokio::test]
async fn unsent_pages_are_limited() {
    let browser = Browser::new(Arc::new(Endless::default()));
    let mut unsent = Vec::new();
    for _ in 0..PAGES_MAX {
        unsent.push(open(&browser).await);
    }
    assert!(unsent.iter().all(|page| page.status() == 200));
    assert_eq!(open(&browser).await.status(), 503);
    unsent.pop();
    assert_eq!(open(&browser).await.status(), 200);
}
