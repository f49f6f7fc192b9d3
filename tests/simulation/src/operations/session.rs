//! A client's connection to one member, logged in if authentication is enabled.

use std::error::Error;
use std::time::Duration;

use kijabi_faults::client::{self, Client};
use kijabi_proto::authpb::{Permission, permission};
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::auth_client::AuthClient;
use kijabi_proto::mvccpb::KeyValue;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Request, Status};

pub type Attempt<T> = Result<T, Box<dyn Error>>;

/// Each user's name is also its password and its role.
pub const ROOT: &str = "root";
/// It may use the keys below `app/`.
pub const APP: &str = "app";
/// Longer than a member waits for a write.
const CALL_LIMIT: Duration = Duration::from_secs(8);

pub async fn in_time<T>(attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
    tokio::time::timeout(CALL_LIMIT, attempt).await?
}

pub struct Session {
    pub client: Client,
    token: Option<AsciiMetadataValue>,
}

impl Session {
    pub async fn open(endpoint: &str, user: Option<&str>) -> Attempt<Self> {
        let client = client::connect(endpoint).await.ok_or("no connection")?;
        let Some(user) = user else { return Ok(Self { client, token: None }) };
        let login = pb::AuthenticateRequest { name: user.into(), password: user.into() };
        let token = AuthClient::new(client.channel()).authenticate(login).await?.into_inner().token;
        Ok(Self { client, token: Some(token.parse()?) })
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    pub async fn keys(&self) -> Attempt<Vec<KeyValue>> {
        self.range("app/", "app0").await
    }

    pub async fn range(&self, from: &'static str, to: &'static str) -> Attempt<Vec<KeyValue>> {
        let all = pb::RangeRequest { key: from.into(), range_end: to.into(), ..Default::default() };
        Ok(self.client.kv().range(self.request(all)).await?.into_inner().kvs)
    }

    pub async fn members(&self) -> Attempt<Vec<pb::Member>> {
        let request = self.request(pb::MemberListRequest { linearizable: true });
        Ok(self.client.cluster().member_list(request).await?.into_inner().members)
    }

    /// Can be repeated until it succeeds.
    pub async fn enable_users(&self) -> Attempt<()> {
        let mut auth = AuthClient::new(self.client.channel());
        let exists =
            |it: Status| if it.code() == Code::FailedPrecondition { Ok(()) } else { Err(it) };
        for name in [ROOT, APP] {
            let user = pb::AuthUserAddRequest {
                name: name.into(),
                password: name.into(),
                ..Default::default()
            };
            auth.user_add(user).await.map(drop).or_else(exists)?;
            auth.role_add(pb::AuthRoleAddRequest { name: name.into() })
                .await
                .map(drop)
                .or_else(exists)?;
            auth.user_grant_role(pb::AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            })
            .await?;
        }
        let perm_type = permission::Type::Readwrite.into();
        let perm = Some(Permission { perm_type, key: "app/".into(), range_end: "app0".into() });
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: APP.into(), perm })
            .await?;
        Ok(auth.auth_enable(pb::AuthEnableRequest {}).await.map(drop)?)
    }
}
