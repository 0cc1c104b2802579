//! Checks that the processor has the instructions that RocksDB was compiled for: `scripts/setup.sh` lets it
//! compute checksums with SSE4.2 and PCLMULQDQ, which x86-64 processors have since 2010. Commands that open
//! engines call it first.

use crate::exit::Failure;

/// Returns an error where the compiled code would end with an illegal instruction.
///
/// # Errors
/// Names the missing instructions, and what to do.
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
