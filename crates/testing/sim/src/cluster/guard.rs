//! Catches panics of production code.
//!
//! In a real node, a broken invariant panics and ends the process. Here, only the simulated store
//! stops ([`Cluster::store_failed`](crate::Cluster)). The run continues, and later reports the
//! panic together with the run's seed and events. The panic's message and location are saved for
//! that report instead of being printed.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::sync::Once;

thread_local! {
    /// Depth of nested [`guarded`] calls on this thread, and the last panic that they caught.
    static GUARDED: RefCell<(usize, Option<String>)> = const { RefCell::new((0, None)) };
}

static HOOK: Once = Once::new();

/// Runs `act` and catches its panic.
///
/// # Errors
/// Returns the message and location of the panic.
pub(crate) fn guarded<T>(act: impl FnOnce() -> T) -> Result<T, String> {
    HOOK.call_once(install_hook);
    GUARDED.with_borrow_mut(|state| state.0 += 1);
    // `AssertUnwindSafe` is justified because the caller drops the store after a panic.
    let result = catch_unwind(AssertUnwindSafe(act));
    let message = GUARDED.with_borrow_mut(|state| {
        state.0 -= 1;
        state.1.take()
    });
    result.map_err(|_| message.unwrap_or_else(|| "a panic without a message".to_owned()))
}

/// Installs a panic hook that records panics in guarded code, and forwards all others to the
/// previous hook.
fn install_hook() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let noted = GUARDED.with_borrow_mut(|state| {
            if state.0 > 0 {
                state.1 = Some(describe(info));
            }
            state.0 > 0
        });
        if !noted {
            before(info);
        }
    }));
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    let payload = info.payload();
    let text = payload
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".to_owned());
    match info.location() {
        Some(at) => format!("{text} ({}:{})", at.file(), at.line()),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_becomes_an_error_with_message_and_location() {
        assert_eq!(guarded(|| 3), Ok(3));
        let error = guarded(|| panic!("term {} -> {}", 4, 3)).map(|()| 0);
        let error = error.unwrap_err();
        assert!(error.starts_with("term 4 -> 3 ("), "{error}");
        assert!(error.contains("guard.rs:"), "{error}");
    }
}
