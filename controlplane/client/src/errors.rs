//! Helpers for inspecting API errors.

/// The HTTP status code of an API error; 0 for any other error.
pub fn code_of(error: &kube::Error) -> u16 {
    match error {
        kube::Error::Api(status) => status.code,
        _ => 0,
    }
}

/// Whether the API refused for this reason, such as `AlreadyExists`.
pub fn is_reason(error: &kube::Error, reason: &str) -> bool {
    matches!(error, kube::Error::Api(status) if status.reason == reason)
}

/// The message of an API error, without the rest of its Status.
pub fn message_of(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        error => error.to_string(),
    }
}

/// Treats `NotFound` as success, as when deleting an object that is already gone.
pub fn ignore_not_found<T>(result: kube::Result<T>) -> kube::Result<()> {
    match result {
        Err(error) if code_of(&error) != 404 => Err(error),
        _ => Ok(()),
    }
}
