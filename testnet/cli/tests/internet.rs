//! Runs the quick cases of `opus-testnet internet`.
//!
//! This is a program of its own, so that no other test takes the processors from a case.

#![cfg(test)]
#![cfg(target_os = "linux")]

use std::{
    fs,
    io::{self, Write},
    process::Command,
    sync::{PoisonError, RwLock},
    time::Duration,
};

use tempfile::TempDir;
use tokio::time::sleep;

/// Poll interval for the process list.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A case that measures time needs the processors for itself.
static PROCESSORS: RwLock<()> = RwLock::new(());

fn passes(case: &str) {
    let _alone = PROCESSORS.write().unwrap_or_else(PoisonError::into_inner);
    run(case);
}

/// For a case that only waits for the timers of a few nodes.
fn passes_beside_others(case: &str) {
    let _shared = PROCESSORS.read().unwrap_or_else(PoisonError::into_inner);
    run(case);
}

fn run(case: &str) {
    let output = Command::new(env!("CARGO_BIN_EXE_opus-testnet"))
        .args(["internet", case])
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{report}{errors}");
    // The command also succeeds if it skips the case.
    let has_passed = report.lines().any(|line| line.starts_with("PASS"));
    assert!(has_passed, "the case did not run: {report}{errors}");

    println!("{report}");
    let has_figures = |line: &&str| line.starts_with("PASS") || line.starts_with("known miss:");
    for line in report.lines().filter(has_figures) {
        // The test runner hides the output of `eprintln!` when a test passes.
        writeln!(io::stderr(), "{line}").unwrap();
    }
}

#[test]
#[ignore = "needs routers; measures time"]
fn routers_lines_and_faults_match_their_names() {
    passes("network");
}

#[test]
#[ignore = "needs routers; measures time"]
fn lines_delay_packets() {
    passes("delay");
}

#[test]
#[ignore = "needs routers; only waits"]
fn homes_connect_directly_through_common_routers() {
    passes_beside_others("direct");
}

#[test]
#[ignore = "needs routers; only waits"]
fn homes_exchange_files_through_routers_with_random_ports() {
    passes_beside_others("random-ports");
}

#[test]
#[ignore = "needs routers; only waits"]
fn homes_exchange_keys_and_sealed_files_through_a_helper() {
    passes_beside_others("sealed");
}

#[test]
#[ignore = "needs routers; only waits"]
fn folder_reaches_a_home_through_a_circuit() {
    passes_beside_others("send-relayed");
}

#[test]
#[ignore = "needs routers; only waits"]
fn transfers_succeed_only_with_the_right_bytes() {
    passes_beside_others("send-faults");
}

#[test]
#[ignore = "needs routers; only waits"]
fn status_reports_whether_strangers_can_dial() {
    passes_beside_others("reach");
}

#[test]
#[ignore = "needs routers; only waits"]
fn gateways_reach_a_replica_at_home() {
    passes_beside_others("gateway");
}

#[test]
#[ignore = "needs routers; only waits"]
fn nodes_recover_from_a_new_address() {
    passes_beside_others("new-address");
}

#[test]
#[ignore = "needs routers; measures time"]
fn sinks_receive_the_stream_although_most_relays_are_weak() {
    passes("weak-relays");
}

#[test]
#[ignore = "needs routers; measures time"]
fn children_miss_no_frame_when_their_parent_stops_carrying() {
    passes("carry-changed");
}

#[test]
#[ignore = "needs routers; measures time"]
fn source_measures_its_line_and_feeds_one_child() {
    passes("weak-source");
}

#[test]
#[ignore = "needs routers; measures time"]
fn closed_port_of_a_machine_is_refused_within_a_round_trip() {
    passes("name-refusal");
}

#[test]
#[ignore = "needs routers; measures time"]
fn members_leave_a_parent_whose_line_shrinks() {
    passes("weak-parent");
}

#[test]
#[ignore = "needs routers; measures time"]
fn upload_limit_holds_over_tcp() {
    passes("up-tcp");
}

#[test]
#[ignore = "needs routers; measures time"]
fn upload_limit_holds_over_quic() {
    passes("up-quic");
}

#[test]
#[ignore = "needs routers; measures time"]
fn download_limit_holds_over_quic() {
    passes("down-quic");
}

#[test]
#[ignore = "needs routers; only waits"]
fn month_is_never_exceeded_and_survives_a_crash() {
    passes_beside_others("month");
}

#[test]
#[ignore = "needs routers; only waits"]
fn receiver_stays_within_its_month() {
    passes_beside_others("month-receiver");
}

#[test]
#[ignore = "needs routers; only waits"]
fn status_tells_own_bytes_from_carried_ones() {
    passes_beside_others("accounts");
}

#[test]
#[ignore = "needs routers; only waits"]
fn download_survives_a_lost_relay_and_a_new_address() {
    passes_beside_others("relay-lost");
}

#[test]
#[ignore = "needs routers; only waits"]
fn connection_moves_from_its_relay_to_a_direct_path() {
    passes_beside_others("to-direct");
}

#[test]
#[ignore = "needs routers; measures time"]
fn replica_follows_a_flash_crowd() {
    passes("site-crowd");
}

#[test]
#[ignore = "needs routers; measures time"]
fn store_in_homes_survives_each_crash_and_outage() {
    passes("state-homes");
}

#[test]
#[ignore = "needs routers; only waits"]
fn stores_lose_no_write_on_a_full_disk() {
    passes_beside_others("state-full-disk");
}

#[test]
#[ignore = "needs routers; only waits"]
fn damaged_store_is_replaced_or_named() {
    passes_beside_others("state-damaged");
}

#[test]
#[ignore = "needs routers"]
fn full_store_stays_within_its_reservation() {
    passes_beside_others("state-room");
}

#[test]
#[ignore = "needs routers, faketime; only waits"]
fn store_survives_its_operators() {
    passes_beside_others("state-operators");
}

#[test]
#[ignore = "needs routers, curl, openssl, pebble, dig; only waits"]
fn visitors_reach_a_near_and_live_gateway() {
    passes_beside_others("site-gateways");
}

#[test]
#[ignore = "needs routers, ffmpeg, chromium; measures time"]
fn conference_survives_a_weak_line_a_crash_and_an_outage() {
    passes("conference-short");
}

#[test]
#[ignore = "needs routers, ssh, /usr/sbin/sshd; only waits"]
fn ssh_survives_an_outage() {
    passes_beside_others("ssh-short");
}

#[test]
#[ignore = "needs routers, curl, setpriv; only waits"]
fn only_allowed_ports_answer_by_name() {
    passes_beside_others("name-ports");
}

#[test]
#[ignore = "needs routers, curl, ping, setpriv; only waits"]
fn the_guide_moves_an_office_from_a_vpn() {
    passes_beside_others("name-office");
}

#[test]
#[ignore = "needs routers, chromium, curl, dig, git, ping, pg_ctlcluster, rsync, setpriv, ssh, \
            /usr/sbin/sshd, /usr/sbin/unbound"]
fn everyday_programs_work_by_name() {
    passes_beside_others("name-programs");
}

#[test]
#[ignore = "needs routers; measures time"]
fn download_does_not_delay_a_relayed_echo() {
    passes("echo-relayed");
}

#[test]
#[ignore = "needs routers; measures time"]
fn lost_datagrams_delay_no_others() {
    passes("datagrams");
}

#[test]
#[ignore = "needs routers, srt-live-transmit; measures time"]
fn lossy_stream_is_as_complete_as_with_srt() {
    passes("lossy-stream");
}

#[test]
#[ignore = "needs routers; measures time"]
fn homes_bypass_bad_paths_and_return() {
    passes("detour-homes");
}

#[test]
#[ignore = "needs routers; only waits"]
fn default_settings_carry_twenty_homes() {
    passes_beside_others("town-small");
}

#[test]
#[ignore = "needs routers; only waits"]
fn server_names_the_setting_that_turns_members_away() {
    passes_beside_others("server-full");
}

#[test]
#[ignore = "needs routers; only waits"]
fn node_joins_once_its_bootstrap_name_resolves() {
    passes_beside_others("late-name");
}

#[test]
#[ignore = "needs routers, faketime; only waits"]
fn node_with_a_clock_ahead_gets_a_reservation() {
    passes_beside_others("clock-ahead");
}

#[test]
#[ignore = "needs routers; only waits"]
fn guide_expels_a_stolen_laptop() {
    passes_beside_others("expel-laptop");
}

#[test]
#[ignore = "needs routers; only waits"]
fn guide_restores_a_member() {
    passes_beside_others("restore-member");
}

#[test]
#[ignore = "needs routers; only waits"]
fn guide_replaces_a_dead_server() {
    passes_beside_others("replace-server");
}

#[test]
#[ignore = "needs routers; only waits"]
fn guide_moves_a_server() {
    passes_beside_others("move-server");
}

#[test]
#[ignore = "needs routers, releases; only waits"]
fn guide_upgrades_a_network_in_order() {
    passes_beside_others("upgrade");
}

#[test]
#[ignore = "needs routers, curl, openssl; only waits"]
fn guide_joins_through_port_443() {
    passes_beside_others("port-443");
}

/// Processes that have `text` in their command line.
fn processes(text: &str) -> usize {
    let processes = fs::read_dir("/proc").unwrap();
    let lines = processes.filter_map(|process| fs::read(process.ok()?.path().join("cmdline")).ok());
    lines
        .filter(|line| String::from_utf8_lossy(line).contains(text))
        .count()
}

#[tokio::test]
#[ignore = "needs routers; measures time"]
async fn killed_command_leaves_no_process() {
    let logs = TempDir::new().unwrap();
    let mark = logs.path().to_str().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-testnet"))
        .args(["internet", "reach", "--logs", mark])
        .spawn()
        .unwrap();
    // Wait for three processes: the command, `unshare`, and the case that owns the namespaces.
    while processes(mark) < 3 {
        let exit = command.try_wait().unwrap();
        assert_eq!(exit, None, "this test needs namespaces with routers");
        sleep(POLL_INTERVAL).await;
    }
    command.kill().unwrap();
    command.wait().unwrap();
    while processes(mark) > 0 {
        sleep(POLL_INTERVAL).await;
    }
}

#[test]
fn rejects_unknown_case() {
    let output = Command::new(env!("CARGO_BIN_EXE_opus-testnet"))
        .args(["internet", "no-such-case"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("no-such-case"), "{errors}");
}
