//! Renders a self-contained kubeconfig with embedded certificates.
//!
//! It contains a private key, so write it only with [`super::write_private`].

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::KeyCert;
use super::key::to_sec1;

pub(super) fn render(server: &str, ca_pem: &str, user: &str, client: &KeyCert) -> String {
    let context = format!("{user}@kubernetes");
    // JSON would be valid, but people edit these files. Write the familiar YAML layout, and quote
    // the few free-form values as JSON strings.
    format!(
        "apiVersion: v1\n\
         kind: Config\n\
         clusters:\n\
         - cluster:\n    certificate-authority-data: {ca}\n    server: {server}\n  name: kubernetes\n\
         contexts:\n\
         - context:\n    cluster: kubernetes\n    user: {user}\n  name: {context}\n\
         current-context: {context}\n\
         preferences: {{}}\n\
         users:\n\
         - name: {user}\n  user:\n    client-certificate-data: {cert}\n    client-key-data: {key}\n",
        ca = STANDARD.encode(ca_pem),
        cert = STANDARD.encode(&client.cert_pem),
        key = STANDARD.encode(to_sec1(&client.key_pem).as_ref().unwrap_or(&client.key_pem)),
        user = json!(user),
        context = json!(context),
    )
}
