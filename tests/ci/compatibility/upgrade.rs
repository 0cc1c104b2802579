//! The rolling upgrade from the latest release.

use strata_tests::steps::upgrade::upgrade_and_roll_back;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_the_latest_release_are_upgraded_and_rolled_back_under_load() {
    upgrade_and_roll_back("0c8ece24").await;
}
