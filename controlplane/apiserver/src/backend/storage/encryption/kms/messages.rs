//! The messages of `proto/kms.proto`.
#![allow(unreachable_pub, clippy::all, clippy::pedantic)]

tonic::include_proto!("kms");
