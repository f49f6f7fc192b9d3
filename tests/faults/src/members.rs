//! The interface through which a fault schedule controls a cluster.

use crate::oracle::Conditions;
use crate::schedule::Step;

/// The members of a cluster, by number, and the machines that they run on.
pub trait Members: std::fmt::Debug + Send + Sync + 'static {
    /// How many there are.
    fn size(&self) -> usize;
    /// Where clients connect.
    fn endpoint(&self, member: usize) -> String;
    /// What the other members dial.
    fn peer_url(&self, member: usize) -> String;
    /// Uniquely identifies the member's current incarnation.
    fn session(&self, member: usize) -> u64;
    /// Sets the state of links, DNS, disks and clocks, and which members may exit.
    fn impose(&mut self, conditions: &Conditions);
    /// Starts a member that does not run.
    fn launch(&mut self, member: usize);
    /// Ends its process as a crash would.
    fn kill(&mut self, member: usize);
    /// Stops it where it is, or lets it go on.
    fn pause(&mut self, member: usize, pause: bool);
    /// Asks it to end.
    fn terminate(&mut self, member: usize);
    /// Whether its process exists.
    fn runs(&mut self, member: usize) -> bool;
    /// Whether it has opened its peer port.
    fn listens(&self, member: usize) -> bool;
    /// Notes the members that have ended by themselves.
    fn reap(&mut self);
    /// Forgets its data: the next start is a new member of the existing cluster.
    fn wipe(&mut self, member: usize);
    /// The output of members that exited unexpectedly.
    fn crashes(&self) -> &[String];
    /// The end of what it has printed.
    fn output(&self, member: usize) -> String;
    /// Whether it waits for a disk that hangs.
    fn is_hung(&self, member: usize) -> bool;
    /// The nearest step that these members can take.
    fn adapt(&self, step: &Step) -> Step {
        step.clone()
    }
    /// Does what a step needs besides new conditions, before these are imposed. Returns a note for
    /// the journal, if there is one.
    fn prepare(&mut self, step: &Step, before: &Conditions) -> Result<Option<String>, String>;
}
