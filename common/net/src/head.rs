//! The response to `HEAD`, for every server that speaks HTTP/2.
//!
//! hyper leaves the body out only over HTTP/1. Over HTTP/2 it sends it, and the client resets the
//! stream.

use http::header::CONTENT_LENGTH;
use http::{Method, Response};
use hyper::body::Body;

/// After `HEAD`, replaces the body by its type's empty default and states its length, if known.
pub fn response_to<B: Body + Default>(method: &Method, mut response: Response<B>) -> Response<B> {
    if method == Method::HEAD {
        let body = std::mem::take(response.body_mut());
        // A proxied response is empty already, which says nothing about the answer to `GET`.
        if let Some(length) = body.size_hint().exact().filter(|it| *it > 0) {
            response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_head_loses_the_body_and_keeps_its_length() {
        for (method, body, stated, left, length) in [
            (Method::GET, "four", None, "four", None),
            (Method::HEAD, "four", None, "", Some("4")),
            (Method::HEAD, "", Some("90"), "", Some("90")),
            (Method::HEAD, "", None, "", None),
        ] {
            let mut response = Response::new(body.to_owned());
            if let Some(stated) = stated {
                response.headers_mut().insert(CONTENT_LENGTH, stated.parse().unwrap());
            }
            let response = response_to(&method, response);
            let header = response.headers().get(CONTENT_LENGTH).map(|it| it.to_str().unwrap());
            assert_eq!((response.body().as_str(), header), (left, length), "{method} {body:?}");
        }
    }
}
