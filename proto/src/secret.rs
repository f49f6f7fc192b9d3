//! `Debug` for messages that hold secrets, which prints only the user name.
//!
//! Add any new such message both here and to the list in `build.rs`.

use std::fmt;

macro_rules! secret {
    ($($message:path { $($shown:ident)? })+) => {
        $(impl fmt::Debug for $message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let name = stringify!($message).rsplit("::").next().unwrap_or_default().trim();
                f.debug_struct(name)$(.field(stringify!($shown), &self.$shown))?.finish_non_exhaustive()
            }
        })+
    };
}

secret! {
    crate::authpb::User { name }
    crate::etcdserverpb::AuthenticateRequest { name }
    crate::etcdserverpb::AuthenticateResponse { }
    crate::etcdserverpb::AuthUserAddRequest { name }
    crate::etcdserverpb::AuthUserChangePasswordRequest { name }
    crate::standby::Row { bucket }
    crate::command::AuthLogin { name }
    crate::command::AuthUserCreate { name }
    crate::command::AuthUserPassword { name }
}
