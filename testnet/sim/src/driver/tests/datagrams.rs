//! Messages without a connection.

use opus_core::datagram;

use super::*;
use crate::driver::account::wire_bytes;

#[test]
fn datagram_needs_no_connection_and_costs_full_size() {
    let mut driver = driver();
    driver.command(0, Script::SendDatagram(1, 7));
    assert_eq!(
        events_until(&mut driver, 100),
        [(10, 1, Observed::Message(0, 7))]
    );
    let size = wire_bytes(datagram::BYTES);
    assert_eq!(driver.traffic_of(0).sent, size);
    assert_eq!(driver.traffic_of(1).received, size);
    assert_eq!(driver.counts().connections, 0);
    assert_eq!(driver.tallies_of(0).probe_bytes, size);
}

#[test]
fn hidden_node_receives_only_through_a_nat_mapping() {
    let mut driver = driver();
    driver.hide(1);
    driver.command(0, Script::SendDatagram(1, 1));
    assert_eq!(events_until(&mut driver, 100), []);
    driver.command(1, Script::SendDatagram(0, 2));
    assert_eq!(
        events_until(&mut driver, 200),
        [(110, 0, Observed::Message(1, 2))]
    );
    driver.command(0, Script::SendDatagram(1, 3));
    driver.command(2, Script::SendDatagram(1, 4));
    assert_eq!(
        events_until(&mut driver, 300),
        [(210, 1, Observed::Message(0, 3))]
    );
    driver.run_until(Time::from_secs(40));
    driver.command(0, Script::SendDatagram(1, 5));
    assert_eq!(events_until(&mut driver, 40_100), []);
}

#[test]
fn crash_drops_datagram() {
    let mut driver = driver();
    driver.crash(1, false);
    driver.command(0, Script::SendDatagram(1, 1));
    assert_eq!(events_until(&mut driver, 100), []);
    assert_eq!(driver.packets.len(), 0);
}
