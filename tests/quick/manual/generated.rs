//! Shell completions and manual pages, which the binary generates from its CLI definitions.

use strata_tests::strata;

#[test]
fn completions_include_every_command() {
    for shell in ["bash", "zsh", "fish"] {
        let script = strata(&["completions", shell], b"").expect(0).stdout;
        for word in ["transfer-leader", "export", "raft-log", "--single-region"] {
            // Strip the dashes, because the fish script lists long flags without them.
            let word = word.trim_start_matches("--");
            assert!(script.contains(word), "{shell} does not know {word}");
        }
        assert!(!script.contains("Finished"), "{shell}");
    }
    strata(&["completions", "tcsh"], b"").expect(2);
    strata(&["completions"], b"").expect(2);
}

#[test]
fn bash_loads_the_completion_script() {
    let script = strata(&["completions", "bash"], b"").expect(0).stdout;
    // Pass the script as a file, because it exceeds the size limit of a command-line argument.
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{script}\ncomplete -p strata\n")).unwrap();
    let mut bash = std::process::Command::new("bash");
    let output = bash.arg("--norc").arg(file.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("_strata"));
}

#[test]
fn manual_pages_are_written_for_every_command() {
    let page = strata(&["man"], b"").expect(0).stdout;
    assert!(page.contains(".TH strata 1"), "{page}");
    let directory = tempfile::tempdir().unwrap();
    let man = directory.path().join("man/man1");
    let dir = man.to_str().unwrap();
    strata(&["man", "--dir", dir], b"").expect(0);
    for name in ["strata", "strata-kv-import", "strata-debug-checksum"] {
        let page = std::fs::read_to_string(man.join(format!("{name}.1"))).unwrap();
        assert!(page.contains("Examples:"), "{name} has no examples");
    }
    assert!(!man.join("strata-lock-guard.1").exists());
    std::fs::write(directory.path().join("file"), "").unwrap();
    let file = directory.path().join("file");
    strata(&["man", "--dir", file.to_str().unwrap()], b"").expect(3);
}
