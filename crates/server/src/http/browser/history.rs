//! The commits that have changed a key or a prefix, each with the command that undoes it.

use maud::{Html, html};
use serde::Deserialize;
use strata_diagnosis::flags::quote;
use strata_keys::text::{abbreviated, printable};

use super::folder::folder_of;
use super::place::Place;
use super::value;
use super::viewer::{Data, Problem, Viewer};
use crate::http::page::prose;

/// The query parameter with which the key browser asks the HTTP API for one page of a history: at
/// most 20 commits.
const LIMIT: (&str, &[u8]) = ("limit", b"20");

#[derive(Deserialize)]
struct History {
    items: Vec<Commit>,
    most_deletions: Option<Commit>,
    begins: Beginning,
    next: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Commit {
    version: String,
    date: String,
    /// The version at which to read the keys as they were just before this commit, or `None` if
    /// that time can no longer be read.
    before: Option<String>,
    undo: Option<String>,
    puts: u64,
    deletions: u64,
    /// Of the keys that this commit has changed under the requested prefix, the first in key order.
    key: Option<Data>,
    value: Option<Data>,
}

#[derive(Deserialize)]
struct Beginning {
    date: String,
    text: String,
}

pub(super) async fn of_key(viewer: &Viewer, place: &Place) -> Result<Html, Problem> {
    let parameters = [("key", place.key.0.as_slice()), LIMIT];
    let history: History = viewer.json("history/", place, &parameters).await?;
    let text = |commit: &Commit| Some(value::text(&commit.value.as_ref()?.bytes()));
    Ok(list(viewer, &history, place, |index, commit| {
        let older = history.items.get(index + 1).and_then(text);
        html! {
            @if let Some(newer) = text(commit) {
                @if history.next.is_some() && index + 1 == history.items.len() {
                    p.quiet { "The previous version is on the next page, so this is the whole value:" }
                }
                (value::difference(&older.unwrap_or_default(), &newer))
            } @else {
                b.state-bad { "deleted" }
            }
        }
    }))
}

pub(super) async fn of_prefix(viewer: &Viewer, place: &Place) -> Result<Html, Problem> {
    let prefix = place.prefix.0.as_slice();
    let history: History = viewer
        .json("history", place, &[("prefix", prefix), LIMIT])
        .await?;
    let changes = |_, commit: &Commit| {
        let key = commit.key.as_ref().map(Data::bytes).unwrap_or_default();
        html! {
            @if commit.deletions > 0 { b.state-bad { (commit.deletions) " deleted" } " " }
            @if commit.puts > 0 { (commit.puts) " written " }
            @if commit.puts + commit.deletions > 1 { "starting at " }
            a href=(place.link(&[("key", &key)])) { code { (abbreviated(&key)) } }
            @if let Some(folder) = folder_of(&key, prefix) {
                " · " a href=(place.folder_link(folder)) { "only " code { (abbreviated(folder)) } }
            }
        }
    };
    Ok(html! {
        (place.tabs())
        @if let Some(commit) = history.most_deletions.as_ref().filter(|commit| commit.deletions > 1) {
            p.problem {
                "The largest deletion removed " b { (commit.deletions) " keys" } " at " (commit.date) ". "
                a href=(place.link_at(&commit.version, true)) { "Go to that commit" }
            }
        }
        (list(viewer, &history, place, changes))
    })
}

/// Renders one page of the history of a key or a prefix. The callback `changes` gets each commit
/// and its index on the page, and renders what that commit has changed.
fn list(
    viewer: &Viewer,
    history: &History,
    place: &Place,
    changes: impl Fn(usize, &Commit) -> Html,
) -> Html {
    let older = history
        .items
        .last()
        .and_then(|commit| commit.before.as_ref());
    html! {
        @if history.items.is_empty() { p.quiet { "No transactional key has changed here." } }
        ol.commits {
            @for (index, commit) in history.items.iter().enumerate() {
                li {
                    time { (commit.date) }
                    div { (changes(index, commit)) }
                    @if let (Some(before), Some(undo)) = (&commit.before, &commit.undo) {
                        a href=(place.link_at(before, false)) { "View before" }
                        details {
                            summary { "Undo" }
                            "This command also undoes all later changes of "
                            @match place.path() {
                                [] if place.keyspace.is_empty() => "all keys, in every keyspace too. To spare the others, open a folder's history.",
                                [] => "all keys. To spare the others, open a folder's history.",
                                path => { "all keys that start with " code { (printable(path)) } "." },
                            }
                            // Without this flag, the command would go to a cluster on the user's own machine.
                            pre.command { (undo) " --endpoints=" (quote(viewer.host())) }
                        }
                    }
                }
            }
        }
        @if let (Some(_), Some(older)) = (&history.next, older) {
            p { a rel="next" href=(place.link_at(older, place.history)) { "Older changes" } }
        }
        p.quiet { "History begins at " (history.begins.date) ": " (prose(&history.begins.text)) }
    }
}
