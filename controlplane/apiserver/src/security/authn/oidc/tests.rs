//! OIDC tokens that are signed with a local key.

use serde_json::json;

use super::*;
use crate::backend::objects::fixture::Fixture;
use crate::base::configuration;
use crate::security::authn::jwt::TokenKeys;
use crate::testing::openssl;

/// An authenticator by its configuration, and what signs tokens for it.
fn issuer(mappings: &str) -> Result<(Authenticator, TokenKeys), String> {
    let text = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n\
         jwt:\n- issuer: {{url: 'https://issuer.example', audiences: [kijabi]}}\n{mappings}"
    );
    let group = "apiserver.config.k8s.io";
    let kind = "AuthenticationConfiguration";
    let mut found: file::Configuration =
        configuration::parse(text.as_bytes(), group, &["v1"], kind)?;
    found.check(&[])?;
    let signer = TokenKeys::new(&openssl("ecparam -name prime256v1 -genkey -noout", "")).unwrap();
    let objects = Arc::new(Fixture::default());
    let algorithms = vec!["ES256".to_owned()];
    let authenticator = Authenticator::new(found.jwt.remove(0), algorithms, objects)?;
    authenticator.keys.know(&signer.jwks());
    Ok((authenticator, signer))
}

fn claims(more: Value) -> Value {
    let mut claims = json!({"iss": "https://issuer.example", "aud": ["x", "kijabi"], "sub": "ada",
        "exp": clock::wall_ms() / 1_000 + 60, "roles": ["dev", "ops"], "jti": "7"});
    for (name, value) in more.as_object().unwrap() {
        claims[name] = value.clone();
    }
    claims
}

#[tokio::test]
async fn claims_make_a_user() {
    let (authenticator, signer) = issuer(
        "  claimMappings:\n    username: {claim: sub, prefix: 'x:'}\n    \
         groups: {expression: \"claims.roles.map(r, 'role-' + r)\"}\n    uid: {claim: jti}\n    \
         extra: [{key: example.org/team, valueExpression: \"claims.?team.orValue('none')\"}]\n  \
         claimValidationRules: [{expression: \"claims.sub != 'eve'\", message: not her}]\n  \
         userValidationRules: [{expression: \"!user.username.startsWith('system:')\"}]\n",
    )
    .unwrap();
    let ask = async |more: Value| {
        let token = signer.sign(&claims(more)).unwrap();
        assert!(authenticator.is_issuer_of(&token));
        authenticator.authenticate(&token).await
    };
    let user = ask(json!({})).await.unwrap();
    assert_eq!((user.name.as_str(), user.uid.as_str()), ("x:ada", "7"));
    assert_eq!(user.groups, ["role-dev", "role-ops"]);
    assert_eq!(user.extra["example.org/team"], ["none"]);
    for (more, why) in [
        (json!({"sub": "eve"}), "not her"),
        (json!({"aud": "other"}), "expected audience"),
        (json!({"exp": 1}), "expired"),
        (json!({"roles": 7}), "groups claim"),
    ] {
        let error = ask(more.clone()).await.unwrap_err();
        assert!(error.contains(why), "{more}: {error}");
    }
    let stranger = TokenKeys::new(&openssl("ecparam -name prime256v1 -genkey -noout", "")).unwrap();
    let forged = stranger.sign(&claims(json!({}))).unwrap();
    assert!(authenticator.authenticate(&forged).await.is_err());
    assert!(!authenticator.is_issuer_of(&signer.sign(&json!({"iss": "other"})).unwrap()));
}

#[test]
fn wrong_mappings_say_why() {
    for (mappings, why) in [
        ("", "claimMappings.username: Required value"),
        ("  claimMappings: {username: {claim: sub}}", "prefix is required"),
        ("  claimMappings: {username: {expression: 'claims.'}}", "compilation failed"),
        ("  claimMappings: {username: {expression: claims.email}}", "email_verified must be used"),
        ("  claimMappings: {user: {}}", "unknown field"),
    ] {
        let error = issuer(mappings).map(drop).unwrap_err();
        assert!(error.contains(why), "{mappings}: {error}");
    }
}
