//! Checks that the CPU supports the instructions that RocksDB was compiled with. `scripts/setup.sh`
//! enables SSE4.2 and PCLMULQDQ for checksums, which x86-64 CPUs have supported since 2010.
//! Commands that open an engine run this check first.

use crate::exit::Failure;

/// Returns an error if this CPU lacks instructions that RocksDB uses, which would crash the
/// process.
///
/// # Errors
/// The message names the missing instructions and says what to do.
pub fn check() -> Result<(), Failure> {
    #[cfg(target_arch = "x86_64")]
    if !(is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq")) {
        return Err(Failure::error(
            "this processor lacks SSE4.2 or PCLMULQDQ, which are standard since 2010; use a newer \
             one, or select a newer CPU model for the virtual machine",
        ));
    }
    Ok(())
}
