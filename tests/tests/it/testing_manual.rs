//! The Rust example of docs/guides/testing.md, run under `kijabi test-cluster` as that page says.

use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};

async fn there_is_a_node() {
    let nodes: Api<Node> = Api::all(Client::try_default().await.unwrap());
    assert!(nodes.get_opt("hollow-0").await.unwrap().is_some());
}

#[tokio::test]
async fn the_rust_example_runs() {
    const INSIDE: &str = "KIJABI_INSIDE_TEST_CLUSTER";
    if std::env::var_os(INSIDE).is_some() {
        return there_is_a_node().await;
    }
    let (_, rest) =
        include_str!("../../../docs/guides/testing.md").split_once("```rust\n").unwrap();
    let example = rest.split_once("```").unwrap().0.replace("#[tokio::test]\n", "");
    assert!(include_str!("testing_manual.rs").contains(&example), "the page has another example");
    let output = std::process::Command::new(kijabi_harness::process::kijabi())
        .args(["test-cluster", "--"])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "testing_manual::the_rust_example_runs"])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}
