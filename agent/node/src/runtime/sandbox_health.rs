//! What is known about the runtime's ability to create sandboxes. It can answer every status call
//! and still start no pod, for example without runc or a CNI plugin.

use tokio::sync::watch;

#[derive(Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Working,
    Suspected,
    Failing(String),
}

/// Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct SandboxHealth(watch::Sender<State>);

impl SandboxHealth {
    /// Asks for a check. A pod's own failure proves nothing, since its spec may be the cause.
    pub(crate) fn suspect(&self) {
        self.set_if(|it| *it == State::Working, State::Suspected);
    }

    /// An ordinary sandbox was created.
    pub(crate) fn succeeded(&self) {
        self.set_if(|it| *it != State::Working, State::Working);
    }

    /// Confirms the suspicion, unless a sandbox was created meanwhile.
    pub(crate) fn confirm(&self, why: String) {
        self.set_if(|it| *it != State::Working, State::Failing(why));
    }

    /// Takes over what an earlier agent has reported.
    pub(crate) fn restore(&self, why: &str) {
        self.0.send_replace(State::Failing(why.to_owned()));
    }

    pub(crate) fn failure(&self) -> Option<String> {
        match &*self.0.borrow() {
            State::Failing(why) => Some(why.clone()),
            State::Working | State::Suspected => None,
        }
    }

    /// Whether a failure is suspected or confirmed.
    pub(crate) fn is_in_doubt(&self) -> bool {
        *self.0.borrow() != State::Working
    }

    pub(crate) async fn wait_for_doubt(&self) {
        let _ = self.0.subscribe().wait_for(|it| *it != State::Working).await;
    }

    fn set_if(&self, applies: impl FnOnce(&State) -> bool, new: State) {
        self.0.send_if_modified(|state| {
            let applies = applies(state);
            if applies {
                *state = new;
            }
            applies
        });
    }
}
