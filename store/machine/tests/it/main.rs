//! The state machine from outside: commands in, outcomes out. One program, so that it is linked once.

#![allow(clippy::unwrap_used, reason = "tests may")]

mod auth;
mod bounds;
mod indexed;
mod model;
mod support;
mod transcripts;
mod versions;
