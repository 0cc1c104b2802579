//! Rolling upgrades from the releases before the latest one.

mod counters;
mod first;
mod second;

use strata_tests::steps::upgrade::upgrade_and_roll_back;

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_version_0_3_0_are_upgraded_and_rolled_back_under_load() {
    upgrade_and_roll_back("7b38889e").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_version_0_4_0_are_upgraded_and_rolled_back_under_load() {
    upgrade_and_roll_back("9f56773b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_version_0_5_0_are_upgraded_and_rolled_back_under_load() {
    upgrade_and_roll_back("2438fc5b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_version_0_6_0_are_upgraded_and_rolled_back_under_load() {
    upgrade_and_roll_back("51f614c1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_version_0_7_0_are_upgraded_and_rolled_back_under_load() {
    upgrade_and_roll_back("a11eba61").await;
}
