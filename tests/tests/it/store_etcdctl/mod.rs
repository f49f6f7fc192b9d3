//! etcdctl against etcd and against our member: what it prints and how it exits must be the same, but
//! for ids. Both are Debian's 3.4, or what `KIJABI_TEST_ETCD` and `KIJABI_TEST_ETCDCTL` name.

mod calls;
mod checks;
mod coverage;

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use kijabi_harness::member::{Kind, Member, other_etcd};
use kijabi_harness::poll;
use kijabi_harness::process::{Program, succeed};

use crate::store_proxy::Proxy;
use calls::{CALLS, Call, NEWER};

/// The answer of one call: exit code, output, errors, with what may differ masked.
fn answer(endpoint: &str, call: &Call) -> String {
    let words = call.arguments.split(' ').map(|word| if word == "''" { "" } else { word });
    let mut child = etcdctl(endpoint, &[])
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(call.input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = |bytes: &[u8]| mask(&String::from_utf8_lossy(bytes), endpoint);
    format!("{:?}\n{}{}", output.status.code(), text(&output.stdout), text(&output.stderr))
}

/// Hides endpoints, ports, ids, terms and times.
fn mask(text: &str, endpoint: &str) -> String {
    let mut masked = Vec::new();
    for line in text.replace(endpoint, "ENDPOINT").lines() {
        // Client logs carry a time and the connection's address.
        if line.starts_with("{\"level\"") {
            let error = line.split("\"error\":").nth(1).unwrap_or_default();
            masked.push(format!("log: {error}"));
            continue;
        }
        if line.contains("Took") || line.contains("took") {
            continue;
        }
        let variable = [
            "ClusterID",
            "MemberID",
            "Raft",
            "cluster_id",
            "\"ID\"",
            "URL",
            "DBSize",
            "\"Leader\"",
            "\"Version\" : \"",
        ];
        if variable.iter().any(|name| line.contains(name)) {
            masked.push(letters(line));
        } else {
            masked.push(line.to_owned());
        }
    }
    masked.join("\n") + "\n"
}

/// A line without its digits and the letters of hexadecimal numbers.
fn letters(line: &str) -> String {
    line.split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.chars().any(|c| c.is_ascii_digit()))
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
#[ignore = "needs etcd 3.7"]
fn etcdctl_sees_no_difference_from_etcd_3_7() {
    assert!(other_etcd().is_some(), "KIJABI_TEST_ETCD is not set");
    etcdctl_sees_no_difference();
}

#[test]
#[ignore = "needs etcd 3.4"]
fn etcdctl_sees_no_difference() {
    let (ours, theirs) = (Member::start(Kind::Ours), Member::start(Kind::Debians));
    let mut differences = Vec::new();
    let newer = if other_etcd().is_some() { NEWER } else { &[] };
    for call in CALLS.iter().chain(newer) {
        let (our_answer, their_answer) = (answer(&ours.url, call), answer(&theirs.url, call));
        if our_answer != their_answer {
            let arguments = call.arguments;
            differences.push(format!(
                "etcdctl {arguments}\n--- etcd:\n{their_answer}--- ours:\n{our_answer}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Through a gRPC proxy that advertises nothing, clients cannot tell it from the member.
#[test]
#[ignore = "needs etcd 3.4"]
fn etcdctl_sees_no_proxy() {
    let (plain, proxied) = (Member::start(Kind::Ours), Member::start(Kind::Ours));
    let flags = ["--advertise-client-url="];
    let proxy = Proxy::start("grpc-proxy", &proxied.url, &flags);
    let proxy = format!("http://{}", proxy.address());
    let mut differences = Vec::new();
    for call in CALLS {
        // The member's own URL is the endpoint in one case only.
        let direct = answer(&plain.url, call).replace("ClientURL ENDPOINT", "ClientURL http");
        let through = answer(&proxy, call).replace(&proxied.url, "ENDPOINT");
        if direct != through {
            let arguments = call.arguments;
            differences.push(format!(
                "etcdctl {arguments}\n--- direct:\n{direct}--- through the proxy:\n{through}"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// etcdctl itself.
fn program() -> Command {
    Command::new(std::env::var_os("KIJABI_TEST_ETCDCTL").unwrap_or("etcdctl".into()))
}

/// etcdctl at `endpoint`, to run until the test is done with it.
fn etcdctl(endpoint: &str, arguments: &[&str]) -> Command {
    let mut command = program();
    command.args(["--endpoints", endpoint]).args(arguments);
    command
}

#[test]
#[ignore = "needs etcd 3.4"]
fn etcdctl_holds_leases_locks_and_offices() {
    let member = Member::start(Kind::Ours);
    let endpoint = member.url.clone();
    let run = |arguments: &[&str]| succeed(&mut etcdctl(&endpoint, arguments));
    let start = |name: &str, arguments: &[&str]| {
        Program::start(&mut etcdctl(&endpoint, arguments), &member.dir.path().join(name))
    };
    let granted = run(&["lease", "grant", "2"]);
    let lease = granted.split(' ').nth(1).unwrap().to_owned();
    let renewing = start("renewing", &["lease", "keep-alive", &lease]);
    renewing.wait_for(&format!("lease {lease} keepalived with TTL(2)"));

    let holder = start("holder", &["lock", "mutex"]);
    holder.wait_for("mutex/");
    let waiter = start("waiter", &["lock", "mutex"]);
    poll::blocking("two in the queue", Duration::from_secs(20), || {
        let keys = run(&["get", "--prefix", "mutex/", "--keys-only"]);
        let count = keys.lines().filter(|line| !line.is_empty()).count();
        if count == 2 { Ok(()) } else { Err(keys) }
    });
    assert!(waiter.output().is_empty(), "two hold one lock");
    holder.signal("TERM");
    waiter.wait_for("mutex/");

    let leading = start("leading", &["elect", "office", "first"]);
    leading.wait_for("first");
    let following = start("following", &["elect", "office", "second"]);
    let observing = start("observing", &["elect", "-l", "office"]);
    observing.wait_for("first");
    leading.signal("TERM");
    following.wait_for("second");
    observing.wait_for("second");
    // The lease was renewed all the while.
    assert!(run(&["lease", "timetolive", &lease]).contains("remaining"));
    assert!(run(&["lease", "timetolive", &lease]).contains("granted with TTL(2s)"));
}

#[test]
#[ignore = "needs etcd 3.4"]
fn etcdctl_mirrors_into_debians_etcd_and_back() {
    let (ours, theirs) = (Member::start(Kind::Ours), Member::start(Kind::Debians));
    for (from, to) in [(&ours, &theirs), (&theirs, &ours)] {
        let prefix = if std::ptr::eq(from, &raw const ours) { "there/" } else { "back/" };
        let put = |key: &str| {
            let key = format!("{prefix}{key}");
            succeed(&mut etcdctl(&from.url, &["put", &key, "x"]));
        };
        for at in 0..5 {
            put(&format!("early{at}"));
        }
        let target = to.url.clone();
        let target = target.trim_start_matches("http://");
        let arguments = ["make-mirror", "--prefix", prefix, target];
        let mut command = etcdctl(&from.url, &arguments);
        let _mirror = Program::start(&mut command, &from.dir.path().join("mirror"));
        let arrived = |count: usize| {
            poll::blocking("the mirror", Duration::from_secs(30), || {
                let get = ["get", "--prefix", prefix, "--keys-only"];
                let keys = succeed(&mut etcdctl(&to.url, &get));
                let found = keys.lines().filter(|line| !line.is_empty()).count();
                if found == count { Ok(()) } else { Err(keys) }
            });
        };
        arrived(5);
        put("late");
        arrived(6);
    }
}

#[test]
#[ignore = "needs etcd 3.4"]
fn etcdctl_watches_interactively() {
    let member = Member::start(Kind::Ours);
    let mut child = etcdctl(&member.url, &["watch", "-i"])
        .stdin(Stdio::piped())
        .stdout(std::fs::File::create(member.dir.path().join("out")).unwrap())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(b"watch one\nwatch t1 t9\n").unwrap();
    let output = || std::fs::read_to_string(member.dir.path().join("out")).unwrap();
    let put = |key: &str| succeed(&mut etcdctl(&member.url, &["put", key, "x"]));
    // Until both watches are there nothing is seen of a put: put until it is.
    for key in ["one", "t5"] {
        poll::blocking("an event", Duration::from_secs(30), || {
            put(key);
            if output().contains(&format!("PUT\n{key}\nx\n")) { Ok(()) } else { Err(output()) }
        });
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
#[ignore = "needs etcd 3.4"]
fn etcdctl_watches_the_past_and_the_present() {
    let member = Member::start(Kind::Ours);
    let put = |key: &str, value: &str| {
        succeed(&mut etcdctl(&member.url, &["put", key, value]));
    };
    put("a", "1");
    let watched = ["watch", "--prefix", "a", "--rev=1", "--prev-kv"];
    let mut command = etcdctl(&member.url, &watched);
    let watch = Program::start(&mut command, &member.dir.path().join("watch"));
    let limit = Duration::from_secs(20);
    let wait_for = |expected: &str| {
        poll::blocking("the watch's output", limit, || {
            let output = watch.output();
            if output == expected { Ok(()) } else { Err(output) }
        });
    };
    wait_for("PUT\na\n1\n");
    put("a", "2");
    put("b", "2");
    put("ab", "3");
    wait_for("PUT\na\n1\nPUT\na\n1\na\n2\nPUT\nab\n3\n");
}
