//! Tests of certificate defects, renewals and expiry, at fixed times.

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The year in which the tests check certificates. Certificates are valid from 2000 to 2020 unless
/// a test changes that.
const NOW: i32 = 2010;

type Ca = CertifiedIssuer<'static, KeyPair>;
type Change = fn(&mut CertificateParams);

/// Defects that can be combined in one certificate. Each is paired with a substring of its expected
/// error message.
const DEFECTS: [(Change, &str); 3] = [
    (
        |leaf| leaf.not_after = date_time_ymd(2005, 1, 1),
        "expired at 2005-01-01T00:00:00Z",
    ),
    (
        |leaf| leaf.extended_key_usages = vec![ServerAuth],
        "add clientAuth",
    ),
    (
        |leaf| leaf.subject_alt_names.clear(),
        "not valid for name ::1",
    ),
];

fn year(year: i32) -> Duration {
    Duration::from_secs(
        date_time_ymd(year, 1, 1)
            .unix_timestamp()
            .try_into()
            .unwrap(),
    )
}

fn authority(name: &str, expires: i32, parent: Option<&Ca>) -> Ca {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(expires, 1, 1);
    let key = KeyPair::generate().unwrap();
    match parent {
        Some(parent) => Ca::signed_by(params, key, parent).unwrap(),
        None => Ca::self_signed(params, key).unwrap(),
    }
}

struct Setup {
    ca: Ca,
    files: CertificateFiles,
    _dir: TempDir,
}

impl Setup {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let files = CertificateFiles::in_dir(dir.path());
        let ca = authority("root", 2030, None);
        std::fs::write(&files.ca, ca.pem()).unwrap();
        Setup {
            ca,
            files,
            _dir: dir,
        }
    }

    fn issue(&self, changes: &[Change]) {
        self.issue_by(&self.ca, changes);
    }

    fn issue_by(&self, ca: &Ca, changes: &[Change]) {
        let mut leaf = CertificateParams::new(["::1".to_owned()]).unwrap();
        leaf.not_before = date_time_ymd(2000, 1, 1);
        leaf.not_after = date_time_ymd(2020, 1, 1);
        changes.iter().for_each(|change| change(&mut leaf));
        let key = KeyPair::generate().unwrap();
        let chain = leaf.signed_by(&key, ca).unwrap().pem() + &ca.pem();
        // Replace the file by renaming, because the new inode reveals the change even if the
        // modification time is the same.
        let staged = self.files.certificate.with_extension("new");
        std::fs::write(&staged, chain).unwrap();
        std::fs::rename(staged, &self.files.certificate).unwrap();
        std::fs::write(&self.files.key, key.serialize_pem()).unwrap();
    }

    fn start(&self) -> Credentials {
        Credentials::read(self.files.clone(), |_| {})
            .unwrap()
            .serving_at("[::1]:2379")
    }
}

#[track_caller]
fn assert_names(message: Option<String>, file: &str, cause: &str) {
    let message = message.expect(cause);
    assert!(
        message.contains(file) && message.contains(cause),
        "{message}"
    );
}

fn in_use(credentials: &Credentials) -> Vec<u8> {
    credentials.loaded().chain[0].to_vec()
}

#[test]
fn defective_certificate_is_reported_at_startup_and_rejected_on_reload() {
    let more: [(Change, &str); 3] = [
        (
            |leaf| leaf.not_before = date_time_ymd(2015, 1, 1),
            "not valid before 2015",
        ),
        (
            |leaf| leaf.extended_key_usages = vec![ClientAuth],
            "add serverAuth",
        ),
        (
            |leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            "is a CA certificate",
        ),
    ];
    for (defect, cause) in DEFECTS.into_iter().chain(more) {
        let setup = Setup::new();
        setup.issue(&[]);
        let running = setup.start();
        setup.issue(&[defect]);
        let status = running.check(year(NOW));
        assert_eq!(status.defect, None);
        assert_names(status.rejected_renewal, "cert.pem", cause);
        let restarted = setup.start();
        assert_names(restarted.check(year(NOW)).defect, "cert.pem", cause);

        setup.issue(&[]);
        for node in [running, restarted] {
            let status = node.check(year(NOW));
            assert_eq!((status.defect, status.rejected_renewal), (None, None));
        }
    }
}

#[test]
fn renewed_certificate_is_rejected_only_for_new_defects() {
    for (shared, shared_cause) in DEFECTS {
        let setup = Setup::new();
        setup.issue(&[shared]);
        let node = setup.start();
        let first = in_use(&node);
        for (added, cause) in DEFECTS
            .into_iter()
            .filter(|(_, cause)| *cause != shared_cause)
        {
            setup.issue(&[shared, added]);
            assert_names(node.check(year(NOW)).rejected_renewal, "cert.pem", cause);
        }
        setup.issue_by(&authority("stranger", 2030, None), &[shared]);
        assert_names(
            node.check(year(NOW)).rejected_renewal,
            "cert.pem",
            "not signed by a trusted CA",
        );
        assert_eq!(in_use(&node), first);

        setup.issue(&[shared]);
        assert_eq!(node.check(year(NOW)).rejected_renewal, None);
        assert_ne!(in_use(&node), first);
    }
}

#[test]
fn certificate_with_a_future_start_date_is_loaded_once_it_is_valid() {
    let setup = Setup::new();
    setup.issue(&[]);
    let (sender, reloads) = std::sync::mpsc::channel();
    let on_reload = move |result: Result<(), _>| sender.send(result.is_ok()).unwrap();
    let client = Credentials::read(setup.files.clone(), on_reload).unwrap();
    setup.issue(&[|leaf| leaf.not_before = date_time_ymd(2015, 1, 1)]);
    for now in 2013..2017 {
        assert_eq!(
            client.check(year(now)).rejected_renewal.is_some(),
            now < 2015
        );
    }
    assert_eq!(reloads.try_iter().collect::<Vec<_>>(), [false, true]);
}

#[test]
fn expiry_warning_starts_later_for_short_lived_certificates() {
    let ten_days: Change = |leaf| leaf.not_before = leaf.not_after - 10 * DAY;
    for (changes, ahead) in [(&[][..], 14 * DAY), (&[ten_days], 2 * DAY)] {
        let setup = Setup::new();
        setup.issue(changes);
        let (node, end) = (setup.start(), year(2020));
        let healthy = CertificateStatus {
            expires_at: Some(end.as_secs()),
            ..CertificateStatus::default()
        };
        assert_eq!(node.check(end - ahead - SECOND), healthy);
        assert_names(
            node.check(end - ahead).expiry_warning,
            "cert.pem",
            "expires at 2020-01-01",
        );
        assert_eq!(node.check(end).defect, None);
        assert_names(
            node.check(end + SECOND).defect,
            "cert.pem",
            "expired at 2020-01-01",
        );
    }
}

#[test]
fn expiry_check_includes_issuers_but_not_unrelated_certificates() {
    let setup = Setup::new();
    let [unrelated, superseded] = ["other", "root"].map(|name| authority(name, 2001, None).pem());
    std::fs::write(&setup.files.ca, unrelated + &superseded + &setup.ca.pem()).unwrap();
    for (intermediate_ends, first_end, file, role) in [
        (2025, 2025, "cert.pem", "intermediate"),
        (2035, 2030, "ca.pem", "CA certificate"),
    ] {
        let issuer = authority("intermediate", intermediate_ends, Some(&setup.ca));
        setup.issue_by(
            &issuer,
            &[|leaf| leaf.not_after = date_time_ymd(2040, 1, 1)],
        );
        let status = setup.start().check(year(first_end) - DAY);
        assert_eq!(status.defect, None);
        assert_eq!(status.expires_at, Some(year(first_end).as_secs()));
        assert_names(status.expiry_warning, file, role);
    }
}

/// The certificate file is replaced by a named pipe. Reading the pipe blocks, which simulates an
/// unresponsive volume.
#[test]
fn handshakes_continue_while_reading_a_certificate_file_hangs() {
    let setup = Setup::new();
    setup.issue(&[]);
    let credentials = Arc::new(setup.start());
    let path = &setup.files.certificate;
    std::fs::remove_file(path).unwrap();
    let made = std::process::Command::new("mkfifo").arg(path).status();
    assert!(made.unwrap().success());
    let handshake_ends = || {
        let (credentials, (done, wait)) = (credentials.clone(), std::sync::mpsc::channel());
        std::thread::spawn(move || done.send(credentials.current()).is_ok());
        wait.recv_timeout(60 * SECOND).is_ok()
    };
    credentials.reloads.lock().checked -= RELOAD_INTERVAL;
    assert!(handshake_ends(), "it has read the file itself");

    let monitor = credentials.clone();
    let check = std::thread::spawn(move || monitor.check(year(NOW)));
    // Opening the pipe for writing blocks until the certificate check has opened it for reading.
    let writer = std::fs::File::create(path).unwrap();
    assert!(handshake_ends(), "it has waited for the check");
    drop(writer);
    assert!(check.join().unwrap().rejected_renewal.is_some());
}

#[test]
fn error_names_the_mismatched_key_file() {
    let setup = Setup::new();
    setup.issue(&[]);
    let node = setup.start();
    setup.issue(&[]);
    std::fs::write(&setup.files.key, setup.ca.key().serialize_pem()).unwrap();
    assert_names(
        node.check(year(NOW)).rejected_renewal,
        "key.pem",
        "does not match",
    );
}
