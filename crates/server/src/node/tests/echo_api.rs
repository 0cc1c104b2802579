//! An HTTP API that responds with what the node has given it.

use super::*;

struct Echo(ApiContext);

pub(super) fn create(context: ApiContext) -> Arc<dyn DataApi> {
    Arc::new(Echo(context))
}

impl DataApi for Echo {
    fn serve(&self, user: Option<String>, _: ApiRequest) -> BoxFuture<'static, ApiResponse> {
        let is_enabled = (self.0.is_enabled)();
        Box::pin(async move {
            let thread = std::thread::current();
            ApiResponse::new(format!("{user:?} {is_enabled} {}", thread.name().unwrap()).into())
        })
    }

    fn watchers(&self) -> usize {
        7
    }

    fn memory_used(&self) -> usize {
        0
    }
}
