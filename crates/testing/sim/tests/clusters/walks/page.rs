//! Checks `docs/walks.md` against the scripts and the code, so that the page cannot become outdated
//! unnoticed. The page follows these conventions:
//!
//! | on the page | must hold |
//! |---|---|
//! | a link | its file exists |
//! | a link whose text is `Name`, `function` or `Type::function` | the file declares that item |
//! | a `rust` block | it is a passage of the last file that was linked to |
//! | a `text` block | it is a passage of the last script that was linked to; `...` skips lines |
//! | a `diff` block | it applies to that script, and the next `text` block is a passage of the new output |

use super::{WALKS, path_of, read, run_script};
use crate::common::seeds_or;

/// A link or a code block in `docs/walks.md`, which the test compares with the scripts and the
/// code.
enum Part {
    Link {
        text: String,
        target: String,
    },
    Block {
        language: String,
        lines: Vec<String>,
    },
}

fn parts(page: &str) -> Vec<Part> {
    let (mut found, mut lines) = (Vec::new(), page.lines());
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let lines = lines.by_ref().take_while(|line| *line != "```");
            found.push(Part::Block {
                language: language.to_owned(),
                lines: lines.map(str::to_owned).collect(),
            });
            continue;
        }
        for (at, _) in line.match_indices("](") {
            let start = line[..at].rfind('[').expect("a link is on one line");
            let target = line[at + 2..].split([')', '#']).next().unwrap_or_default();
            found.push(Part::Link {
                text: line[start + 1..at].to_owned(),
                target: target.to_owned(),
            });
        }
    }
    found
}

/// Returns whether `source` has `words`, and they are not part of a longer name.
fn has_words(source: &str, words: &str) -> bool {
    let is_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    source.match_indices(words).any(|(at, _)| {
        !source[..at].ends_with(is_name) && !source[at + words.len()..].starts_with(is_name)
    })
}

/// Returns whether the Rust code in `source` declares `item`. If `item` is a method, as in
/// `Type::function`, the code must also have an `impl` for that type.
fn declares(source: &str, item: &str) -> bool {
    let code = source.lines().map(str::trim_start);
    let code = Vec::from_iter(code.filter(|line| !line.starts_with("//")));
    let (owner, name) = item.split_once("::").unwrap_or(("", item));
    let implements = |line: &&str| line.starts_with("impl") && has_words(line, owner);
    let keywords = ["fn", "struct", "enum", "trait", "const", "message"];
    let declarations = keywords.map(|keyword| format!("{keyword} {name}"));
    let is_declaration = |line: &&str| declarations.iter().any(|words| has_words(line, words));
    (owner.is_empty() || code.iter().any(implements)) && code.iter().any(is_declaration)
}

/// Returns whether `text` has the lines of `quote`, in order and without gaps, except where the
/// quote has the line `...`. A line that ends with ` ...` is shortened. Indentation is ignored.
fn has_passage(text: &str, quote: &[String]) -> bool {
    let lines = Vec::from_iter(text.lines().map(str::trim));
    let quote = Vec::from_iter(quote.iter().map(|line| line.trim()));
    let matches = |(line, quoted): (&&str, &&str)| match quoted.strip_suffix(" ...") {
        Some(start) => line.starts_with(start),
        None => line == quoted,
    };
    let mut rest = &lines[..];
    for run in quote
        .split(|line| *line == "...")
        .filter(|run| !run.is_empty())
    {
        match rest
            .windows(run.len())
            .position(|window| window.iter().zip(run).all(matches))
        {
            Some(at) => rest = &rest[at + run.len()..],
            None => return false,
        }
    }
    true
}

/// Applies a diff to a script, at the first place that matches the diff's context and removed
/// lines. Returns `None` if no place matches.
fn patched(script: &str, diff: &[String]) -> Option<String> {
    let side = |other: char| {
        let lines = diff.iter().filter(|line| !line.starts_with(other));
        lines.fold("\n".to_owned(), |text, line| text + &line[1..] + "\n")
    };
    let (old, new) = (side('+'), side('-'));
    script
        .contains(&old)
        .then(|| script.replacen(&old, &new, 1))
}

/// Runs a script to which a diff from `docs/walks.md` has been applied. Returns an error unless the
/// output contains the lines that the page quotes.
fn check_experiment(script: &str, quote: &[String]) -> Option<String> {
    let mut outputs = seeds_or(0..2).map(|seed| run_script(script, seed));
    let output = outputs.find(|output| !has_passage(output, quote))?;
    let quote = quote.join("\n");
    Some(format!(
        "the changed script does not print:\n{quote}\nIt prints:\n{output}"
    ))
}

/// Returns an error message for each link or quotation in `page` that does not match the scripts or
/// the code.
fn errors(page: &str) -> Vec<String> {
    let (mut file, mut script, mut found) = (String::new(), String::new(), Vec::new());
    let mut experiment = None;
    for part in parts(page) {
        match part {
            Part::Link { target, .. } if target.is_empty() => {}
            Part::Link { text, target } => {
                let path = path_of("../../../docs").join(&target);
                file = std::fs::read_to_string(&path).unwrap_or_default();
                let item = text
                    .strip_prefix('`')
                    .and_then(|text| text.strip_suffix('`'));
                let item = item.filter(|item| !item.contains(['.', '/']));
                if !path.exists() {
                    found.push(format!("{target} does not exist"));
                } else if item.is_some_and(|item| !declares(&file, item)) {
                    found.push(format!("{target} does not declare {text}"));
                } else if target.contains("testdata/walks/") {
                    script.clone_from(&file);
                }
            }
            Part::Block { language, lines } => {
                let quote = lines.join("\n");
                match language.as_str() {
                    "rust" if !has_passage(&file, &lines) => {
                        found.push(format!("the linked file lacks this code:\n{quote}"));
                    }
                    "diff" => {
                        experiment = patched(&script, &lines);
                        if experiment.is_none() {
                            found.push(format!("this diff does not apply:\n{quote}"));
                        }
                    }
                    "text" => match experiment.take() {
                        Some(changed) => found.extend(check_experiment(&changed, &lines)),
                        None if has_passage(&script, &lines) => {}
                        None => found.push(format!("the script lacks these lines:\n{quote}")),
                    },
                    _ => {}
                }
            }
        }
    }
    found
}

#[test]
fn page_agrees_with_the_scripts_and_the_code() {
    let page = read(&path_of("../../../docs/walks.md"));
    let found = errors(&page);
    assert!(found.is_empty(), "docs/walks.md:\n{}", found.join("\n\n"));
    for walk in WALKS {
        // Other pages link to the heading of each walk, so the headings must keep this form.
        let (_, rest) = page.split_once(&format!("\n## A {walk}\n")).expect(walk);
        let section = rest.split("\n## ").next().unwrap_or_default();
        assert!(section.contains(&format!("testdata/walks/{walk}.txt")));
        assert!(section.contains("```diff"), "{walk} has nothing to try");
    }
}

#[test]
fn outdated_page_is_detected() {
    let code = "(../crates/raftstore/src/worker/log_write.rs)";
    let script = "[script](../crates/testing/sim/testdata/walks/put.txt)";
    for page in [
        "[gone](../crates/gone.rs)".to_owned(),
        format!("[`write_lo`]{code}"),
        format!("[`Peer::write_log`]{code}"),
        format!("[`write_log`]{code}\n```rust\nraft.forget();\n```"),
        format!("{script}\n```text\ns1 r2 respond never\n```"),
        format!("{script}\n```text\ncheck\n...\ncluster\n```"),
        format!("{script}\n```text\ncluster\ncheck\n```"),
        format!("{script}\n```diff\n-no such line\n```"),
        format!("{script}\n```diff\n-check\n+wait 1\n```\n```text\nchecker: no violation\n```"),
    ] {
        assert_eq!(errors(&page).len(), 1, "{page}");
    }
}
