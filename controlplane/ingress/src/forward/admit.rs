//! Applies the access rules of a request's Ingresses, and works out the headers that they set.

use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};

use super::https::is_challenge_of;
use super::{Forwarder, RequestInfo};
use crate::access;
use crate::failure::Failure;
use crate::routes::Found;
use crate::site::Site;
use crate::snippet::{self, Edit, Operation};
use crate::template::Values;

/// The changes to the headers of one request and of its response.
#[derive(Default)]
pub(super) struct Edits {
    pub(super) request: Vec<Edit>,
    pub(super) response: Vec<Edit>,
    /// They replace what a snippet sets, as in ingress-nginx.
    pub(super) cors: Vec<Edit>,
}

impl Forwarder {
    pub(super) async fn admit(
        &self,
        asked: &RequestInfo<'_>,
        found: &Found<'_>,
        parts: &Parts,
        edits: &mut Edits,
    ) -> Result<(), Failure> {
        // An authentication service must see the same path as the backend.
        let (uri, none, own) = (asked.sent_uri(), HeaderMap::new(), &found.rule.site);
        let values = asked.values(found.rule, &uri, parts, &none);
        let mut request = Vec::new();
        let unguarded = Some(own).filter(|it| !it.is_guarded());
        for site in found.guards.iter().copied().chain(unguarded) {
            let (settings, is_own) = (&site.settings, site.key == own.key);
            let verdict = if is_challenge_of(site, asked, found.rule) {
                access::check(settings, None, values.client, values.headers).await.map(|()| None)
            } else {
                self.authorize(asked, site, &values, &mut edits.response).await
            };
            let answer = verdict.as_ref().ok().and_then(Option::as_ref).unwrap_or(&none);
            let values = Values { answer, ..values };
            let expand = |all| snippet::expand(all, &values).ok_or(Failure::LONG_HEADER);
            if is_own {
                edits.response.extend(expand(&settings.snippet.response[..])?);
            }
            verdict.as_ref().map_err(Failure::clone)?;
            if site.users.is_some() {
                let value = HeaderValue::from_static("");
                edits.request.push(Edit {
                    operation: Operation::Set,
                    name: header::AUTHORIZATION,
                    value,
                });
            }
            // Also where the service was not asked: that removes the client's headers of these names.
            if let Some(auth) = &settings.external_auth {
                let (passed, mut headers) = (expand(&auth.passed[..])?, values.headers.clone());
                // Nor may the client's reach the backend through a snippet's `$http_…`.
                snippet::apply(&passed, &mut headers, None);
                let values = Values { headers: &headers, ..values };
                let set = snippet::expand(&settings.snippet.request, &values);
                request.extend(passed.into_iter().chain(set.ok_or(Failure::LONG_HEADER)?));
            } else if is_own {
                request.extend(expand(&settings.snippet.request[..])?);
            }
        }
        edits.request.extend(request);
        Ok(())
    }

    /// Returns the authentication service's response headers, if it was called.
    async fn authorize(
        &self,
        asked: &RequestInfo<'_>,
        site: &Site,
        values: &Values<'_>,
        response: &mut Vec<Edit>,
    ) -> Result<Option<HeaderMap>, Failure> {
        let (settings, users) = (&site.settings, site.users.as_ref());
        let checked = access::check(settings, users, values.client, values.headers).await;
        let Some(auth) = &settings.external_auth else { return checked.map(|()| None) };
        match checked {
            Err(failure) if !settings.satisfies_any => return Err(failure),
            Ok(())
                if settings.satisfies_any && (users.is_some() || !settings.allowed.is_empty()) =>
            {
                return Ok(None);
            }
            _ => {}
        }
        let answer = Box::pin(self.call_auth_service(asked, site, auth, values)).await?;
        let mut pass = |name: header::HeaderName, operation| {
            let all = answer.headers.get_all(&name).iter();
            response.extend(all.map(|it| Edit {
                operation,
                name: name.clone(),
                value: it.clone(),
            }));
        };
        pass(
            header::SET_COOKIE,
            if settings.always_sets_cookie { Operation::AddAlways } else { Operation::Add },
        );
        match (answer.status, &auth.sign_in, checked) {
            (status, ..) if status.is_success() => Ok(Some(answer.headers)),
            (StatusCode::UNAUTHORIZED, Some(url), _) => {
                Err(url.expand(values).map_or(Failure::LONG_HEADER, Failure::SignIn))
            }
            (
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                _,
                Err(challenge @ Failure::Unauthorized(_)),
            ) => Err(challenge),
            (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), ..) => {
                pass(header::WWW_AUTHENTICATE, Operation::AddAlways);
                Err(Failure::Denied(status))
            }
            (status, ..) => Err(Failure::AuthService(format!("it answered {status}"))),
        }
    }
}
