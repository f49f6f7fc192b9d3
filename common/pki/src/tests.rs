//! Tests of how start-up treats existing PKI files.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn options() -> PkiOptions {
    PkiOptions { advertise_address: IpAddr::from([192, 0, 2, 1]), ..PkiOptions::default() }
}

#[test]
fn a_second_start_reuses_everything() {
    let dir = tempfile::tempdir().unwrap();
    let first = Pki::ensure(dir.path(), &options()).unwrap();
    let admin = first.admin_kubeconfig().unwrap();
    let second = Pki::ensure(dir.path(), &options()).unwrap();
    assert_eq!(first.ca_pem(), second.ca_pem());
    assert_eq!(first.serving().cert_pem, second.serving().cert_pem);
    assert_eq!(first.token_key_pem(), second.token_key_pem());
    assert_eq!(admin, second.admin_kubeconfig().unwrap());
}

#[test]
fn a_new_address_renews_the_serving_certificate_only() {
    let dir = tempfile::tempdir().unwrap();
    let first = Pki::ensure(dir.path(), &options()).unwrap();
    let moved = PkiOptions { advertise_address: IpAddr::from([192, 0, 2, 2]), ..options() };
    let second = Pki::ensure(dir.path(), &moved).unwrap();
    assert_eq!(first.ca_pem(), second.ca_pem());
    assert_ne!(first.serving().cert_pem, second.serving().cert_pem);
    assert_eq!(first.kubelet_client().cert_pem, second.kubelet_client().cert_pem);
}

#[test]
fn nobody_else_may_read_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("pki");
    let pki = Pki::ensure(&folder, &options()).unwrap();
    pki.node_serving("w1", &[IpAddr::from([192, 0, 2, 9])]).unwrap();
    for entry in std::fs::read_dir(&folder).unwrap() {
        let entry = entry.unwrap();
        let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{:?}", entry.file_name());
    }
}

#[test]
fn a_damaged_file_is_named_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    Pki::ensure(dir.path(), &options()).unwrap();
    std::fs::write(dir.path().join("ca.key"), "nonsense").unwrap();
    let error = Pki::ensure(dir.path(), &options()).unwrap_err().to_string();
    assert!(error.contains("ca.key"), "{error}");
    assert_eq!(std::fs::read(dir.path().join("ca.key")).unwrap(), b"nonsense");
}

/// Runs openssl in `dir`. It must succeed.
pub(crate) fn openssl(dir: &Path, arguments: &str) -> std::process::Output {
    let mut command = std::process::Command::new("openssl");
    let done = command.args(arguments.split_whitespace()).current_dir(dir).output().unwrap();
    assert!(done.status.success(), "{arguments}: {}", String::from_utf8_lossy(&done.stderr));
    done
}

fn text(dir: &Path, file: &str) -> String {
    std::fs::read_to_string(dir.join(file)).unwrap()
}

#[test]
fn whichever_file_is_lost_no_other_key_changes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let start = || {
        StorePki::ensure(dir, "m1", IpAddr::from([192, 0, 2, 1]))?;
        Pki::ensure(dir, &options())?.admin_kubeconfig()
    };
    start().unwrap();
    let entries = [dir.to_owned(), dir.join("etcd")].map(|it| std::fs::read_dir(it).unwrap());
    let paths = entries.into_iter().flatten().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.is_file() && !path.ends_with(".lock"));
    let files: Vec<_> = paths.map(|path| (std::fs::read(&path).unwrap(), path)).collect();
    for ((_, lost), emptied) in files.iter().flat_map(|file| [(file, true), (file, false)]) {
        if emptied { std::fs::write(lost, "") } else { std::fs::remove_file(lost) }.unwrap();
        let name = lost.file_name().unwrap().to_str().unwrap();
        if let Err(error) = start() {
            assert!(name.contains("ca.") && error.to_string().contains(name), "{error}");
        } else {
            // The front proxy's CA may keep its key elsewhere.
            assert!(!name.contains("ca.") || name == "front-proxy-ca.key", "{name}");
        }
        for (bytes, path) in &files {
            let is_leaf =
                path.extension().unwrap() == "crt" && path.file_stem() == lost.file_stem();
            let is_same = || std::fs::read(path).unwrap() == *bytes;
            assert!(path == lost || is_leaf || is_same(), "{name} changed {}", path.display());
            std::fs::write(path, bytes).unwrap();
        }
    }
}

#[test]
fn a_public_token_key_that_is_cut_short_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let whole = Pki::ensure(dir.path(), &options()).unwrap().token_public_pem().to_owned();
    let path = dir.path().join("sa.pub");
    std::fs::write(&path, &whole[..whole.len() / 2]).unwrap();
    assert_eq!(Pki::ensure(dir.path(), &options()).unwrap().token_public_pem(), whole);
    assert_eq!(std::fs::read_to_string(path).unwrap(), whole);
}

#[test]
fn an_interrupted_first_start_is_completed() {
    let dir = tempfile::tempdir().unwrap();
    let first = Pki::ensure(dir.path(), &options()).unwrap();
    std::fs::rename(dir.path().join("ca.crt"), dir.path().join("ca.crt.new")).unwrap();
    assert_eq!(Pki::ensure(dir.path(), &options()).unwrap().ca_pem(), first.ca_pem());
    assert_eq!(text(dir.path(), "ca.crt"), first.ca_pem());
}

#[test]
fn a_certificate_from_another_ca_is_served_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let new = "req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=localhost";
    openssl(dir, &format!("{new} -keyout apiserver.key -out apiserver.crt"));
    let read =
        || KeyCert { cert_pem: text(dir, "apiserver.crt"), key_pem: text(dir, "apiserver.key") };
    let given = read();
    assert_eq!(Pki::ensure(dir, &options()).unwrap().serving(), &given);
    assert_eq!(read(), given);

    std::fs::copy(dir.join("sa.key"), dir.join("apiserver.key")).unwrap();
    let error = Pki::ensure(dir, &options()).unwrap_err().to_string();
    assert!(error.contains("apiserver.key: the key does not belong"), "{error}");
    assert_eq!(text(dir, "apiserver.crt"), given.cert_pem);
}

#[test]
fn a_given_certificate_of_the_cluster_ca_is_renewed_for_its_key_and_kept_aside() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    Pki::ensure(dir, &options()).unwrap();
    let (cert, key) = (format!("{KUBELET_CLIENT}.crt"), format!("{KUBELET_CLIENT}.key"));
    for (days, is_kept) in [(100, true), (5, false)] {
        let new = "req -newkey rsa:2048 -nodes -subj /CN=mine -CA ca.crt -CAkey ca.key";
        openssl(dir, &format!("{new} -days {days} -keyout {key} -out {cert}"));
        let given = (text(dir, &cert), text(dir, &key));
        let pki = Pki::ensure(dir, &options()).unwrap();
        assert_eq!(pki.kubelet_client().cert_pem == given.0, is_kept);
        assert_eq!(pki.kubelet_client().key_pem, given.1);
        let mut files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        assert!(files.any(|path| std::fs::read_to_string(path).unwrap() == given.0));
    }
}

#[test]
fn kubeconfigs_have_keys_in_sec1() {
    use base64::Engine as _;

    let dir = tempfile::tempdir().unwrap();
    let config = Pki::ensure(dir.path(), &options()).unwrap().admin_kubeconfig().unwrap();
    let key = config.split_once("client-key-data: ").unwrap().1.trim();
    let key = base64::engine::general_purpose::STANDARD.decode(key).unwrap();
    assert!(key.starts_with(b"-----BEGIN EC PRIVATE KEY-----"));
}

#[test]
fn a_user_name_cannot_leave_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("pki");
    let pki = Pki::ensure(&folder, &options()).unwrap();
    pki.client("../../evil", None).unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// Makes `writes` of the files that the stage needs, and returns how many there were.
fn advance(dir: &Path, plan: &Replacement, stage: Stage, writes: usize) -> usize {
    let all = plan.writes(dir, stage).unwrap();
    for (path, text) in all.iter().take(writes) {
        write_private(path, text.as_bytes()).unwrap();
    }
    all.len()
}

#[test]
fn a_rotation_can_be_cut_off_after_any_write() {
    for cut in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let old = Pki::ensure(dir, &options()).unwrap();
        let (old_key, admin) = (text(dir, "ca.key"), old.client("admin", None).unwrap());
        std::fs::write(dir.join("old"), old.ca_pem()).unwrap();
        let plan = Replacement::plan(dir, CA, None).unwrap();
        assert!(!plan.was_supplied);
        for stage in [Stage::Add, Stage::Switch, Stage::Drop] {
            for writes in [cut, usize::MAX] {
                advance(dir, &plan, stage, writes);
                let pki = Pki::ensure(dir, &options()).unwrap();
                std::fs::write(dir.join("sent"), &pki.serving().cert_pem).unwrap();
                for trusted in ["old", "ca.crt"] {
                    openssl(dir, &format!("verify -CAfile {trusted} -untrusted sent sent"));
                }
            }
            assert_eq!(advance(dir, &plan, stage, 0), 0);
            assert_eq!(advance(dir, &plan, Stage::Add, 0), 0, "it never goes back");
        }
        let new = Pki::ensure(dir, &options()).unwrap();
        assert_eq!(new.ca_pem(), plan.cert_pem);
        assert_ne!(new.client("admin", None).unwrap().key_pem, admin.key_pem);
        let mut files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        assert!(files.any(|path| std::fs::read_to_string(path).unwrap() == old_key));
    }
}

#[test]
fn a_supplied_ca_with_repeated_attributes_takes_over_supplied_certificates() {
    let (dir, given) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (dir, given) = (dir.path(), given.path());
    Pki::ensure(dir, &options()).unwrap();
    let (cert, key) = (format!("{KUBELET_CLIENT}.crt"), format!("{KUBELET_CLIENT}.key"));
    let new = "req -newkey rsa:2048 -nodes -days 100";
    openssl(
        dir,
        &format!("{new} -subj /CN=mine -CA ca.crt -CAkey ca.key -keyout {key} -out {cert}"),
    );
    let mine = (text(dir, &cert), text(dir, &key));
    let refusal = |from| Replacement::plan(dir, CA, Some(from)).unwrap_err().to_string();
    assert!(refusal(given).contains("ca.crt: it is missing"));
    assert!(refusal(dir).contains("in use already"));

    openssl(
        given,
        &format!("{new} -x509 -subj /DC=org/DC=example/CN=ca -keyout ca.key -out ca.crt"),
    );
    let plan = Replacement::plan(dir, CA, Some(given)).unwrap();
    advance(dir, &plan, Stage::Drop, usize::MAX);
    assert_eq!(Pki::ensure(dir, &options()).unwrap().kubelet_client().key_pem, mine.1);
    openssl(dir, &format!("verify -CAfile ca.crt apiserver.crt {cert}"));
    assert!(Replacement::plan(dir, CA, None).unwrap().was_supplied);
    let mut files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    assert!(files.any(|path| std::fs::read_to_string(path).unwrap() == mine.0));
}
