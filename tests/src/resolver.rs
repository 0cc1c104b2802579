//! Replaces the name resolver of a process.

/// Returns the environment variables with which every host name resolves to `addresses`, in this
/// order, after `seconds`.
pub fn resolver(addresses: &[&str], seconds: u32) -> Vec<(String, String)> {
    let library = crate::shim::compile("resolver", include_str!("resolver.c"));
    vec![
        ("LD_PRELOAD".into(), library.display().to_string()),
        ("RESOLVER_ADDRESSES".into(), addresses.join(",")),
        ("RESOLVER_SECONDS".into(), seconds.to_string()),
    ]
}
