//! The limits of circuit relays, and hole punching.

use opus_core::HomeRouter;
use opus_site::circuits::RelayQuota;

use super::*;

#[test]
fn home_holds_two_reservations_and_replaces_a_lost_one() {
    let mut driver = town(3, RelayQuota::default());
    assert!(driver.relays_of(3).eq([0, 1]));

    driver.crash(0, false);
    wait(&mut driver, 100);
    assert!(driver.relays_of(3).eq([1, 2]));
}

#[test]
fn home_beyond_the_member_limit_waits_for_a_reservation() {
    let quota = RelayQuota {
        members: 2,
        ..RelayQuota::default()
    };
    let mut driver = town(1, quota);

    assert!(dial(&mut driver, 4, 2) && !dial(&mut driver, 4, 3));
    assert_eq!(driver.counts().dials_without_relay, 1);

    driver.crash(1, false);
    assert!(dial(&mut driver, 4, 3));
}

#[test]
fn full_relays_deny_circuits_until_one_ends() {
    let mut driver = town(2, one_circuit());

    assert!(dial(&mut driver, 2, 3) && dial(&mut driver, 2, 4));
    assert!(!dial(&mut driver, 4, 5));
    assert_eq!(driver.counts().circuits_denied, 1);
    assert_eq!(driver.counts().circuits_peak, 1);

    driver.command(2, Script::Release(3));
    wait(&mut driver, 61_000);
    assert!(dial(&mut driver, 4, 5));
}

#[test]
fn circuit_ends_with_its_relay() {
    for (is_silent, noticed_ms) in [(false, 100), (true, 10_100)] {
        let mut driver = town(1, RelayQuota::default());
        assert!(dial(&mut driver, 1, 2));

        driver.crash(0, is_silent);
        driver.command(1, Script::Send(2, 7));
        let observed = wait(&mut driver, noticed_ms);

        assert!(!observed.contains(&Observed::Message(1, 7)));
        assert!(!driver.is_connected(1, 2) && !driver.is_connected(2, 1));
        assert!(!dial(&mut driver, 1, 2));
    }
}

#[test]
fn relay_receives_and_sends_the_bytes_of_a_circuit() {
    let mut driver = town(1, RelayQuota::default());
    assert!(dial(&mut driver, 1, 2));
    let before = driver.traffic();

    driver.command(1, Script::Send(2, 7));
    assert_eq!(wait(&mut driver, 100), [Observed::Message(1, 7)]);

    let [relay, sender] = [0, 1].map(|node| driver.traffic_of(node).since(&before.nodes[node]));
    assert_eq!([relay.received, relay.sent], [sender.sent; 2]);
}

#[test]
fn hole_punch_needs_two_routers_that_keep_ports() {
    for router in [HomeRouter::KeepsPorts, HomeRouter::ChangesPorts] {
        let is_punched = router == HomeRouter::KeepsPorts;
        let mut driver = town(1, one_circuit());
        driver.hide_behind(1, HomeRouter::KeepsPorts);
        driver.hide_behind(2, router);

        assert!(dial(&mut driver, 1, 2));
        wait(&mut driver, 1_000);
        assert_eq!(dial(&mut driver, 3, 4), is_punched);

        driver.crash(0, false);
        wait(&mut driver, 100);
        assert_eq!(driver.is_connected(1, 2), is_punched);
    }
}

fn one_circuit() -> RelayQuota {
    RelayQuota {
        circuits: 1,
        ..RelayQuota::default()
    }
}

/// Six nodes. The first ones are public, and each other one is connected to all of these.
fn town(public: usize, quota: RelayQuota) -> Driver<ScriptedHost> {
    let matrix = Matrix::from_fn(6, |_, _| 20.0).unwrap();
    let network = Network::new(matrix.into(), Conditions::default(), Seed::new(1)).unwrap();
    let options = DriverOptions {
        circuits: true,
        ..DriverOptions::default()
    };
    let mut driver = Driver::new(network, options);
    driver.relays.quota = quota;

    for node in 0..driver.len() {
        if node >= public {
            driver.hide(node);
            (0..public).for_each(|relay| driver.keep(node, relay));
        }
        driver.start(node, ScriptedHost::default());
    }

    wait(&mut driver, 100);
    driver
}

/// Returns whether the dial succeeds. The host must get a reply in both cases.
fn dial(driver: &mut Driver<ScriptedHost>, from: usize, to: usize) -> bool {
    driver.command(from, Script::Dial(to));
    let has_failed = wait(driver, 100).contains(&Observed::Failed(to));

    assert_ne!(driver.is_connected(from, to), has_failed);
    !has_failed
}

fn wait(driver: &mut Driver<ScriptedHost>, ms: u64) -> Vec<Observed> {
    let now_ms = driver.now().as_micros() / 1_000;
    observed_until(driver, now_ms + ms)
}
