//! Errors that other servers gave, passed on to the client.

use serde_json::Value;

use super::{ApiError, Details};

impl ApiError {
    /// An admission webhook's denial, with the Status that it returned, if any.
    pub(crate) fn denied_by(webhook: &str, status: &Value) -> Self {
        let given = |field: &str| status[field].as_str().unwrap_or_default();
        let why = match (given("message"), given("reason")) {
            ("", "") => " without explanation".to_owned(),
            ("", text) | (text, _) => format!(": {text}"),
        };
        let message = format!("admission webhook {webhook:?} denied the request{why}");
        // A refusal is an error, whatever the code is.
        let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());
        let code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
        let details: Option<Details> =
            serde_json::from_value(status["details"].clone()).unwrap_or_default();
        let mut error = Self::new(code, "", message, details);
        error.0.reason = given("reason").to_owned().into();
        error
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_denial_carries_the_webhooks_status_and_message() {
        let of = |status: Value| {
            let error = ApiError::denied_by("a.b.c", &status);
            (error.code(), error.reason().to_owned(), error.to_string())
        };
        let head = r#"admission webhook "a.b.c" denied the request"#;
        assert_eq!(of(json!(null)), (400, String::new(), format!("{head} without explanation")));
        let given =
            json!({"code": 403, "reason": "Forbidden", "message": "no", "status": "Failure"});
        assert_eq!(of(given), (403, "Forbidden".into(), format!("{head}: no")));
        let odd = json!({"code": 200, "reason": "Because"});
        assert_eq!(of(odd), (400, "Because".into(), format!("{head}: Because")));
    }
}
