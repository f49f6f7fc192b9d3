//! The harness for end-to-end and differential tests of the store; that for clusters is in
//! `cluster/`. It reaches the product only through processes and sockets.

pub mod etcd;
pub mod faults;
pub mod poll;
pub mod process;
