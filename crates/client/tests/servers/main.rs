//! Tests the client against mock servers. All tests share one binary, so that their common gRPC
//! code is compiled and linked only once.

mod clock;
mod lying;
mod scripted;
mod spawnable;
