//! Arguments that select keys, shared by `strata kv` and `strata txn`.

use clap::Args;

#[derive(Debug, Args)]
pub struct Prefix {
    /// Select all keys that start with this prefix.
    // The value is optional, so that etcdctl's `get user/ --prefix` works too.
    #[arg(long)]
    pub prefix: Option<Option<String>>,
}

#[derive(Debug, Args)]
pub struct Listing {
    /// Maximum number of pairs to print.
    #[arg(long)]
    pub limit: Option<usize>,
    /// Scan in descending order.
    #[arg(long)]
    pub reverse: bool,
    /// Print only the keys.
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys.
    #[arg(long, alias = "count-only")]
    pub count: bool,
}

#[derive(Debug, Args)]
#[command(mut_group("Listing", |group| group.requires("prefix")))]
pub struct GetArgs {
    /// Key, as text (or hexadecimal with --hex).
    #[arg(required_unless_present = "prefix")]
    pub key: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    #[command(flatten)]
    pub listing: Listing,
}

#[derive(Debug, Args)]
pub struct ScanArgs {
    /// Start key (inclusive); unbounded if omitted.
    pub start: Option<String>,
    /// End key (exclusive); unbounded if omitted.
    #[arg(conflicts_with = "prefix")]
    pub end: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    #[command(flatten)]
    pub listing: Listing,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Prefix; all keys if omitted.
    #[arg(value_name = "PREFIX")]
    pub beginning: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    #[command(flatten)]
    pub listing: Listing,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Key, as text (or hexadecimal with --hex).
    #[arg(required_unless_present = "prefix")]
    pub key: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    /// Allow an empty prefix, which deletes all keys.
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct DeleteRangeArgs {
    /// Start key (inclusive).
    #[arg(required_unless_present = "prefix")]
    pub start: Option<String>,
    /// End key (exclusive); an empty string means unbounded.
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub end: Option<String>,
    #[command(flatten)]
    pub prefix: Prefix,
    /// Allow an empty prefix or two empty bounds, which delete all keys. Also do not ask on a terminal
    /// before deleting a range without an end.
    #[arg(long, short)]
    pub yes: bool,
}
