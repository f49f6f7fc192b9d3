//! Publishes the CAs and header names that extension API servers trust, in the
//! `extension-apiserver-authentication` ConfigMap. The CAs of all API servers are merged.

use serde_json::{Value, json};

use crate::base::loopback::{Loopback, Refused};

const MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";
const NAME: &str = "extension-apiserver-authentication";

/// This server's entries. An empty CA is not published.
#[derive(Clone, Debug)]
pub(crate) struct Published {
    pub(crate) client_ca: String,
    pub(crate) proxy_ca: String,
    /// The common names that its proxy client certificate may have; any if there is none.
    pub(crate) proxy_names: Vec<String>,
}

/// Adds this server's CAs if they are missing.
pub(super) async fn ensure(client: &Loopback, own: &Published) -> Result<(), Refused> {
    let path = format!("{MAPS}/{NAME}");
    let present = client.get(&path).await?;
    let before = present.as_ref().map_or(&Value::Null, |present| &present["data"]);
    let bundle = |field: &str, own: &str| with(before[field].as_str().unwrap_or_default(), own);
    let mut data = before.clone();
    if !own.client_ca.is_empty() {
        data["client-ca-file"] = bundle("client-ca-file", &own.client_ca).into();
    }
    if !own.proxy_ca.is_empty() {
        let field = "requestheader-client-ca-file";
        data[field] = bundle(field, &own.proxy_ca).into();
        data["requestheader-allowed-names"] = json!(own.proxy_names).to_string().into();
        // The headers that this server sends, regardless of those that it accepts.
        for (field, header) in [
            ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
            ("requestheader-group-headers", "X-Remote-Group"),
            ("requestheader-uid-headers", "X-Remote-Uid"),
            ("requestheader-username-headers", "X-Remote-User"),
        ] {
            data[field] = json!([header]).to_string().into();
        }
    }
    if *before == data {
        return Ok(());
    }
    let Some(mut map) = present else {
        let map = json!({"metadata": {"name": NAME, "namespace": "kube-system"}, "data": data});
        return client.ensure(MAPS, &map).await;
    };
    map["data"] = data;
    client.update(&path, &map).await.map(|_| ())
}

/// Appends the certificate `own` to a bundle that lacks it.
fn with(bundle: &str, own: &str) -> String {
    let (bundle, own) = (bundle.trim(), own.trim());
    match bundle {
        "" => format!("{own}\n"),
        bundle if bundle.contains(own) => format!("{bundle}\n"),
        bundle => format!("{bundle}\n{own}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_authority_is_named_once() {
        let one = with("", "a\n");
        assert_eq!((one.as_str(), with(&one, "a").as_str()), ("a\n", "a\n"));
        assert_eq!(with(&one, "b"), "a\nb\n");
    }
}
