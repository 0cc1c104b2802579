//! Admin commands, which change a region through its log.

pub(crate) mod change_peers;
pub(crate) mod split;
