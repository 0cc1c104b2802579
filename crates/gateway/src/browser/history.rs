//! The commits that have changed a key or a prefix, each with the command that undoes it.

use std::time::Duration;

use maud::{Html, html};
use strata_client::txn::HistoryLimit;
use strata_keys::text::{abbreviated, printable};

use super::difference::Comparer;
use super::folder::folder_of;
use super::place::Place;
use super::within;
use crate::html::prose;
use crate::problem::Result;
use crate::route::Call;
use crate::route::history::{Commit, History, read};

/// Maximum number of commits on a page.
const COMMITS_MAX: usize = 20;
/// How long a history may take. It ends before its page, which can then show the rest.
const HISTORY_TIME: Duration = Duration::from_secs(25);

async fn read_page(call: &Call<'_>) -> Result<History> {
    let advice = "choose a smaller folder, or run `strata txn history`";
    within(HISTORY_TIME, advice, read(call, COMMITS_MAX)).await
}

pub(super) async fn of_key(call: &Call<'_>, place: &Place) -> Result<Html> {
    let history = read_page(call).await?;
    let comparer = Comparer::new();
    Ok(list(&history, place, |index, commit| {
        let older = (history.items.get(index + 1)).and_then(|older| older.value.as_ref());
        let version = commit.entry.version.0.to_string();
        html! {
            @if let Some(newer) = &commit.value {
                @if history.next.is_some() && index + 1 == history.items.len() {
                    p.quiet { "The previous version is on the next page, so this is the whole value:" }
                }
                (comparer.render(older.map(|older| &older.0[..]), &newer.0))
                @if index > 1 {
                    a href=(place.link(&[("key", &place.key.0), ("since", version.as_bytes())])) { "Compare with the value at the top" }
                }
            } @else if commit.expired > 0 {
                "expired"
            } @else {
                b.state-bad { "deleted" }
            }
        }
    }))
}

pub(super) async fn of_prefix(call: &Call<'_>, place: &Place) -> Result<Html> {
    let prefix = place.prefix.0.as_slice();
    let history = read_page(call).await?;
    let changes = |_, commit: &Commit| {
        let (key, deletions) = (&commit.key.0, commit.entry.deletions);
        html! {
            @if deletions > commit.expired { b.state-bad { (deletions - commit.expired) " deleted" } " " }
            @if commit.expired > 0 { (commit.expired) " expired " }
            @if commit.puts > 0 { (commit.puts) " written " }
            @if commit.puts + deletions > 1 { "starting at " }
            a href=(place.link(&[("key", key)])) { code { (abbreviated(key)) } }
            @if let Some(folder) = folder_of(key, prefix) {
                " · " a href=(place.folder_link(folder)) { "only " code { (abbreviated(folder)) } }
            }
        }
    };
    Ok(html! {
        (place.tabs())
        @if let Some(commit) = history.most_deletions.as_ref().filter(|commit| commit.deletions > 1) {
            p.problem {
                "The largest deletion removed " b { (commit.deletions) " keys" } " at " (commit.date) ". "
                a href=(place.link_at(&commit.version.0.to_string(), true)) { "Go to that commit" }
            }
        }
        (list(&history, place, changes))
    })
}

/// Renders one page of the history of a key or a prefix. The callback `changes` gets each commit
/// and its index on the page, and renders what that commit has changed.
fn list(history: &History, place: &Place, changes: impl Fn(usize, &Commit) -> Html) -> Html {
    let older = history.items.last().and_then(|commit| commit.entry.before);
    html! {
        @if history.items.is_empty() { p.quiet { "No transactional key has changed here since " (history.begins.date) "." } }
        ol.commits {
            @for (index, commit) in history.items.iter().enumerate() {
                li {
                    time { (commit.entry.date) }
                    div { (changes(index, commit)) }
                    @if let (Some(before), Some(revert), Some(undo)) = (commit.entry.before, &commit.entry.revert, &commit.entry.undo) {
                        a href=(place.link_at(&before.0.to_string(), false)) { "View before" }
                        details {
                            summary { "Undo" }
                            "This command reverts only these changes, and no other key of their transaction. It leaves keys that have changed since."
                            pre.command { (revert.0) }
                            @if commit.entry.deletions > commit.expired {
                                "This one brings back these keys and those deleted later, and changes no key that exists."
                                pre.command { (undo.0) " --only-deleted" }
                            }
                            "This one also undoes all later changes of "
                            @match place.path() {
                                [] => "all keys. To spare the others, open a folder's history.",
                                _ if !place.key.0.is_empty() => "this key.",
                                path => { "all keys that start with " code { (printable(path)) } "." },
                            }
                            pre.command { (undo.0) }
                        }
                    }
                }
            }
        }
        @if let (Some(_), Some(older)) = (&history.next, older) {
            p { a rel="next" href=(place.link_at(&older.0.to_string(), place.history)) { "Older changes" } }
        }
        // One erased key ends the history of every folder above it, but not that of their other keys.
        @let is_erased = history.begins.text == HistoryLimit::Erased.text();
        p class=(if is_erased { "problem" } else { "quiet" }) {
            "History begins at " (history.begins.date) ": " (prose(history.begins.text)) "."
            @if is_erased && place.key.0.is_empty() { " Folders that it has spared have their earlier history: open one." }
        }
    }
}
