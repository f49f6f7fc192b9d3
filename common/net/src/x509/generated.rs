//! Compares the verifier with Go's on generated chains. `go/verdicts.txt` has the verdicts of Go 1.27.

use std::process::Command;

use rcgen::{CertificateParams, CustomExtension, DnType, Issuer, KeyPair};
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::extensions::{ADDRESS, DNS, EMAIL, URI};
use super::{Authorities, Purpose, check_host};

const RECORDED: usize = 3_000;
const HOSTS: &[&str] = &["a.corp", "A.Corp.", "b.a.corp", "corp", "a_b.corp", "10.0.0.1", "::1"];
const NAMES: &[(u8, &[u8])] = &[
    (DNS, b"a.corp"),
    (DNS, b"*.corp"),
    (DNS, b"*.A.corp"),
    (DNS, b"corp"),
    (DNS, b"acorp"),
    (DNS, b"*"),
    (DNS, b"a*.corp"),
    (DNS, b"a.corp."),
    (DNS, b"node.1"),
    (EMAIL, b"me@corp"),
    (EMAIL, b"Me@a.corp"),
    (EMAIL, b"corp"),
    (URI, b"spiffe://corp/a"),
    (URI, b"https://corp@b.other:1/"),
    (URI, b"urn:corp"),
    (URI, b"https://10.0.0.1"),
    (ADDRESS, &[10, 0, 0, 1]),
    (ADDRESS, &1_u128.to_be_bytes()),
    (0xa4, &[0x30, 0]),
];
const BASES: &[(u8, &[u8])] = &[
    (DNS, b"corp"),
    (DNS, b".corp"),
    (DNS, b"A.corp"),
    (DNS, b""),
    (DNS, b"corp."),
    (EMAIL, b"corp"),
    (EMAIL, b".corp"),
    (EMAIL, b"me@CORP"),
    (URI, b"corp"),
    (URI, b".other"),
    (ADDRESS, &[10, 0, 0, 0, 255, 0, 0, 0]),
    (ADDRESS, &[11, 0, 0, 0, 255, 0, 0, 0]),
    (ADDRESS, &[0; 32]),
    (0xa4, &[0x30, 0]),
];
const POLICIES: [&[u8]; 3] = [&[6, 2, 42, 1], &[6, 2, 42, 2], &[6, 4, 0x55, 0x1d, 0x20, 0]];
/// Extensions below 2.5.29: key usages, basic constraints, extended key usages and an unknown one.
const USAGES: &[(u64, &[u8])] = &[
    (15, &[3, 2, 2, 4]),
    (15, &[3, 2, 7, 0x80]),
    (19, &[0x30, 0]),
    (19, &[0x30, 6, 1, 1, 0xff, 2, 1, 0]),
    (19, &[0x30, 6, 1, 1, 0xff, 2, 1, 1]),
    (37, &[0x30, 10, 6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 1]),
    (37, &[0x30, 10, 6, 8, 0x2b, 6, 1, 5, 5, 7, 3, 2]),
    (37, &[0x30, 6, 6, 4, 0x55, 0x1d, 0x25, 0]),
    (37, &[0x30, 0]),
    (99, &[5, 0]),
];

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    [&[tag, content.len() as u8], content].concat()
}

/// Choices that depend on the chain's number alone.
struct Draw(Vec<u8>);

impl Draw {
    fn below(&mut self, count: usize) -> usize {
        self.0 = digest(&SHA256, &self.0).as_ref().to_vec();
        usize::from(self.0[0]) % count
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn names(&mut self, all: &[(u8, &[u8])]) -> Vec<Vec<u8>> {
        (0..=self.below(2)).map(|_| self.pick(all)).map(|(form, it)| der(form, it)).collect()
    }

    fn policies(&mut self) -> Vec<(u64, Vec<u8>)> {
        let named = POLICIES.iter().filter(|_| self.below(2) == 0).flat_map(|it| der(0x30, it));
        let named = der(0x30, &named.collect::<Vec<_>>());
        let pair = [self.pick(&POLICIES[..2]), self.pick(&POLICIES[..2])].concat();
        let limits = [0x80, 0x81].map(|tag| der(tag, &[self.pick(&[0, 1, 2])])).concat();
        let mut all = vec![
            (33, der(0x30, &der(0x30, &pair))),
            (36, der(0x30, &limits)),
            (54, der(2, &[self.pick(&[0, 1])])),
        ];
        all.retain(|_| self.below(2) == 0);
        all.push((32, named));
        all
    }

    /// Each chain varies one feature; otherwise nearly all would be rejected.
    fn certificate(&mut self, theme: usize, level: usize, is_leaf: bool) -> CertificateParams {
        let (mut params, mut all) = (CertificateParams::default(), Vec::new());
        params.distinguished_name.push(DnType::CommonName, level.to_string());
        match (theme, self.below(16)) {
            (0 | 1, 0..8) => {
                let subtrees: Vec<_> =
                    self.names(BASES).iter().flat_map(|it| der(0x30, it)).collect();
                all.push((30, der(0x30, &der(self.pick(&[0xa0, 0xa1]), &subtrees))));
            }
            (2, _) => all = self.policies(),
            (3, 0) => params.not_after = rcgen::date_time_ymd(2001, 1, 1),
            (3, 1) => params.not_before = rcgen::date_time_ymd(3001, 1, 1),
            (3, 2..10) => all.extend(
                (0..=self.below(2)).map(|_| self.pick(USAGES)).map(|it| (it.0, it.1.to_vec())),
            ),
            _ => {}
        }
        if is_leaf || self.below(8) == 0 {
            all.push((17, der(0x30, &self.names(NAMES).concat())));
        }
        if is_leaf == (self.below(32) == 0) && all.iter().all(|it| it.0 != 19) {
            all.push((19, der(0x30, &[1, 1, 0xff])));
        }
        for (number, content) in all {
            let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, number], content);
            extension.set_criticality(self.below(2) == 0);
            params.custom_extensions.push(extension);
        }
        params
    }
}

struct Chain {
    /// `None` for a client.
    host: Option<&'static str>,
    /// From the root to the leaf.
    certificates: Vec<CertificateDer<'static>>,
}

impl Chain {
    fn new(number: usize, keys: &[KeyPair; 6]) -> Self {
        let mut draw = Draw(number.to_string().into());
        let (theme, depth) = (number % 5, 1 + draw.below(4));
        let all: Vec<_> = (0..=depth).map(|it| draw.certificate(theme, it, it == depth)).collect();
        let host = (theme == 4).then(|| draw.pick(HOSTS));
        let issue = |level: usize| {
            let above = level.saturating_sub(1);
            let signer = &keys[if draw.below(64) == 0 { 5 } else { above }];
            let issuer = Issuer::from_params(&all[above], signer);
            all[level].signed_by(&keys[level], &issuer).unwrap().der().clone()
        };
        let certificates: Vec<_> = (0..=depth).map(issue).collect();
        // A name with a final dot covers both spellings, and for Go only the one with a dot.
        let dotted = der(DNS, b"a.corp.");
        let is_dotted = certificates[depth].windows(dotted.len()).any(|it| it == dotted);
        let host = host.map(|it| if is_dotted && it == "a.corp" { "a.corp." } else { it });
        Self { host, certificates }
    }

    fn is_accepted(&self) -> bool {
        let [root, between @ .., leaf] = &self.certificates[..] else { panic!("too short") };
        let (mut roots, algorithms) = (Authorities::default(), super::tests::algorithms());
        let purpose = self.host.map_or(Purpose::Client, |_| Purpose::Server);
        roots.trust(root).is_ok()
            && roots.check(leaf, between, (purpose, UnixTime::now()), &algorithms).is_ok()
            && self.host.is_none_or(|it| check_host(leaf, &it.try_into().unwrap()).is_ok())
    }

    fn line(&self) -> String {
        let mut line = self.host.unwrap_or("-").to_owned();
        for certificate in &self.certificates {
            line.push(' ');
            line.push_str(&base16ct::lower::encode_string(certificate));
        }
        line
    }
}

fn chains(count: usize) -> Vec<Chain> {
    let keys = [(); 6].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    (0..count).map(|number| Chain::new(number, &keys)).collect()
}

fn compare(chains: &[Chain], verdicts: &str) {
    let verdicts = verdicts.replace('\n', "");
    assert_eq!(chains.len(), verdicts.len());
    let both = chains.iter().zip(verdicts.chars());
    let wrong: Vec<_> = both.filter(|(chain, it)| chain.is_accepted() != (*it == '1')).collect();
    assert!(
        wrong.is_empty(),
        "{} differ; Go says {} of {}",
        wrong.len(),
        wrong[0].1,
        wrong[0].0.line()
    );
}

#[test]
fn chains_get_the_recorded_verdicts_of_go() {
    compare(&chains(RECORDED), include_str!("go/verdicts.txt"));
}

#[test]
#[ignore = "prints go/verdicts.txt; needs Go"]
fn more_chains_get_the_verdicts_of_go() {
    let (chains, file) = (chains(5 * RECORDED), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&file, chains.iter().map(Chain::line).collect::<Vec<_>>().join("\n")).unwrap();
    let ran = Command::new("go")
        .args(["run", "src/x509/go/verify.go"])
        .arg(file.path())
        .output()
        .unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    let verdicts = String::from_utf8(ran.stdout).unwrap();
    println!("\n{}", verdicts.lines().take(RECORDED / 100).collect::<Vec<_>>().join("\n"));
    compare(&chains, &verdicts);
}
