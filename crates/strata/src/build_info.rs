//! How this binary was built.

use std::sync::OnceLock;

use crate::output;

const NUMBER: &str = env!("CARGO_PKG_VERSION");

static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Adds the commit to the version, unless it is empty.
pub fn set_commit(commit: &str) {
    if !commit.is_empty() {
        WITH_COMMIT.get_or_init(|| format!("{NUMBER} ({commit})"));
    }
}

/// Returns the version, with the commit if it is known.
pub fn version() -> &'static str {
    WITH_COMMIT.get().map_or(NUMBER, String::as_str)
}

/// Warns if `part` is not optimized, as in the binary of `make run`.
pub fn warn_if_unoptimized(part: &str) {
    if env!("BUILD_OPT_LEVEL") == "0" {
        output::note(&format!(
            "warning: {part} is not optimized in this binary; for its full speed, run `make build`"
        ));
    }
}
