//! Expands the rows of the table.

macro_rules! message {
    ([$message:ident]) => {
        $message
    };
    ($message:ident) => {
        $message
    };
}

macro_rules! is_stream {
    ([$message:ident]) => {
        true
    };
    ($message:ident) => {
        false
    };
}

macro_rules! rpcs {
    ($($module:ident $service:literal with $($package:ident),+ {$(
        $method:ident($request:tt) -> $response:tt:
            $callers:ident, $cost:ident, $timeout:ident
            $(=> $call:ident)?;
    )+})+) => {
        $(
            #[doc = concat!("The RPCs of `", $service, "`.")]
            pub mod $module {
                use super::{Callers, Cost, Method, Rpc, Timeout};
                $(use crate::$package::*;)+

                $(
                    #[doc = concat!("`", $service, "/", stringify!($method), "`.")]
                    pub struct $method;

                    impl Method for $method {
                        type Request = message!($request);
                        type Response = message!($response);
                        const RPC: &'static Rpc = &Rpc {
                            path: concat!("/", $service, "/", stringify!($method)),
                            streams_requests: is_stream!($request),
                            streams_responses: is_stream!($response),
                            callers: Callers::$callers,
                            cost: Cost::$cost,
                            timeout: Timeout::$timeout,
                        };
                    }
                )+
            }
        )+

        /// All rows.
        pub const ALL: &[&Rpc] = &[$($($module::$method::RPC,)+)+];

        /// Returns the row of an HTTP path.
        pub fn find(path: &str) -> Option<&'static Rpc> {
            match path {
                $($(concat!("/", $service, "/", stringify!($method)) => Some($module::$method::RPC),)+)+
                _ => None,
            }
        }

        /// Invokes a macro with `Method,` for each row of the table of RPCs.
        #[macro_export]
        macro_rules! with_rpcs {
            ($callback:ident) => {
                $callback! { $($($crate::rpc::$module::$method,)+)+ }
            };
        }

        /// Invokes a macro with `Call: Method,` for each call of the control plane.
        #[macro_export]
        macro_rules! with_control_calls {
            ($callback:ident) => {
                $callback! { $($($($call: $crate::rpc::$module::$method,)?)+)+ }
            };
        }
    };
}
