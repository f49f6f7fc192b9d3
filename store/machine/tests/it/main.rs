//! Integration tests of the state machine, in one binary so that it is linked only once.

#![allow(clippy::unwrap_used, reason = "tests may")]

mod auth;
mod bounds;
mod cached;
mod indexed;
mod model;
mod reads;
mod support;
mod transcripts;
mod versions;
