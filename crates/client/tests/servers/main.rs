//! Tests the client against mock servers. All tests share one binary, because most of its code is
//! the gRPC calls that they have in common.

mod clock;
mod lying;
mod scripted;
