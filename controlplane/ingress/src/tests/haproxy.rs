//! Real HAProxy in front of the controller.

use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command};

use serde_json::json;

use super::Shutdown;
use super::proxies::{FORGED, HEADERS_FROM, PROTOCOL_FROM, PROXY, STRANGER, ask, start};

struct HaProxy(Child);

impl HaProxy {
    /// It inherits its listener as standard input, so clients can connect before it has started.
    fn start(lines: &str, config: &std::path::Path) -> (Self, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let timeouts = ["connect", "client", "server"].map(|it| format!("timeout {it} 60s\n"));
        let text =
            format!("listen front\nbind fd@0\nsource {PROXY}\n{}{lines}\n", timeouts.concat());
        std::fs::write(config, text).unwrap();
        let mut command = Command::new("haproxy");
        command
            .args(["-db", "-n", "100", "-f"])
            .arg(config)
            .stdin(std::os::fd::OwnedFd::from(listener));
        (Self(command.spawn().unwrap()), address)
    }
}

impl Drop for HaProxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn haproxy_names_the_client_whatever_that_claims() {
    let (shutdown, config) = (Shutdown::new(), tempfile::NamedTempFile::new().unwrap());
    let http = "mode http\noption forwardfor\nhttp-request add-header X-Forwarded-Proto http";
    for (list, mode, option) in [
        (HEADERS_FROM, http, ""),
        (PROTOCOL_FROM, "mode tcp", "send-proxy"),
        (PROTOCOL_FROM, "mode tcp", "send-proxy-v2 proxy-v2-options crc32c"),
    ] {
        let own = [("denylist-source-range", "127.0.0.4")];
        let behind = start(json!({list: PROXY}), &own, &shutdown).await;
        let lines = format!("{mode}\nserver ingress {behind} {option}");
        let (_running, at) = HaProxy::start(&lines, config.path());
        assert_eq!(ask(STRANGER, at, b"", FORGED).await, "127.0.0.3 http", "{lines}");
        assert_eq!(ask("127.0.0.4", at, b"", FORGED).await, "403 this address is not allowed");
    }
    shutdown.trigger();
}
