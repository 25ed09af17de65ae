//! The translator, with packets as the kernel would send them.

use etherparse::{PacketBuilder, TcpHeader, TcpOptionElement, TcpSlice, checksum::Sum16BitWords};
use opus_core::Seed;
use rand::RngExt;

use super::{
    flows::FLOWS_MAX,
    fuzzing::{MIRROR, OWN, PEER, SOCKET_PORT},
    *,
};
use crate::packet::HEADER;

const NOW: Time = Time::ZERO;
const CLIENT: SocketAddrV4 = SocketAddrV4::new(OWN, 50_000);
const SERVER: SocketAddrV4 = SocketAddrV4::new(PEER, 22);
const SOCKET: SocketAddrV4 = SocketAddrV4::new(OWN, SOCKET_PORT);

/// `flags` has letters of SAFR.
fn segment(from: SocketAddrV4, to: SocketAddrV4, flags: &str, numbers: [u32; 2]) -> Vec<u8> {
    packet::tcp(from, to, numbers[0], |header| {
        [header.syn, header.ack, header.fin, header.rst] =
            ['S', 'A', 'F', 'R'].map(|flag| flags.contains(flag));
        header.acknowledgment_number = numbers[1];
    })
}

fn header_of(frame: &[u8]) -> TcpHeader {
    let body = Packet::read(frame).unwrap().body;
    TcpSlice::from_slice(body).unwrap().to_header()
}

fn frames(translator: &mut Translator) -> Vec<Vec<u8>> {
    std::iter::from_fn(|| translator.poll_frame()).collect()
}

fn hold(translator: &mut Translator, mut syn: Vec<u8>) -> FlowId {
    match translator.on_frame(NOW, &mut syn) {
        Some(DeviceEvent::Connect { flow, to: SERVER }) => flow,
        other => panic!("{other:?}"),
    }
}

fn is_reflected(translator: &mut Translator, mut frame: Vec<u8>) -> bool {
    let event = translator.on_frame(NOW, &mut frame);
    matches!(event, Some(DeviceEvent::Reflect(_)))
}

/// The program has sent its SYN with number 100, and the node with 500.
fn connected() -> (Translator, FlowId) {
    let mut translator = Translator::new(OWN, MIRROR);
    let flow = hold(&mut translator, segment(CLIENT, SERVER, "S", [100, 0]));
    translator.pair(flow, SOCKET_PORT);
    let mut syn = segment(SOCKET, translator.mirror_of(flow), "S", [500, 0]);
    assert_eq!(translator.on_frame(NOW, &mut syn), None);
    assert_eq!(frames(&mut translator).len(), 2);
    (translator, flow)
}

#[test]
fn each_socket_gets_the_others_syn_with_the_common_options() {
    use TcpOptionElement::*;

    let syn = |from, to, sequence, options: &[_]| {
        packet::tcp(from, to, sequence, |header| {
            header.syn = true;
            header.set_options(options).unwrap();
        })
    };
    let mut translator = Translator::new(OWN, MIRROR);
    let of_program = [MaximumSegmentSize(1_460), WindowScale(7), Timestamp(11, 0)];
    let flow = hold(&mut translator, syn(CLIENT, SERVER, 100, &of_program));
    let mut repeated = syn(CLIENT, SERVER, 100, &of_program);
    assert_eq!(translator.on_frame(NOW, &mut repeated), None);
    assert!(frames(&mut translator).is_empty());

    translator.pair(flow, SOCKET_PORT);
    let of_node = [
        MaximumSegmentSize(65_495),
        SelectiveAcknowledgementPermitted,
        Timestamp(22, 0),
    ];
    let mut own = syn(SOCKET, translator.mirror_of(flow), 500, &of_node);
    translator.on_frame(NOW, &mut own);
    let answers = frames(&mut translator);

    let expected = [
        (SOCKET_PORT, 100, 501, 1_460, Timestamp(11, 22)),
        (CLIENT.port(), 500, 101, 65_495, Timestamp(22, 11)),
    ];
    for (index, (port, sequence, ack, size, time)) in expected.into_iter().enumerate() {
        let header = header_of(&answers[index]);
        let options: Vec<_> = header.options_iterator().flatten().collect();
        assert!(header.syn && header.ack && header.destination_port == port);
        assert_eq!(
            (header.sequence_number, header.acknowledgment_number),
            (sequence, ack)
        );
        assert_eq!(options, [MaximumSegmentSize(size), time]);
    }

    translator.on_frame(NOW, &mut repeated);
    assert_eq!(frames(&mut translator), answers, "the answer was lost");
}

#[test]
fn a_reflected_segment_keeps_its_payload_and_completes_to_a_valid_checksum() {
    let mut rng = Seed::new(1).rng();
    let (mut translator, flow) = connected();
    for _ in 0..200 {
        let payload: Vec<u8> = (0..rng.random_range(0..3_000))
            .map(|_| rng.random())
            .collect();
        let builder = PacketBuilder::ipv4(OWN.octets(), PEER.octets(), 64);
        let builder = builder.tcp(CLIENT.port(), 22, rng.random(), rng.random());
        let mut frame = vec![0; HEADER];
        builder.ack(501).write_to_vec(&mut frame, &payload).unwrap();

        let Some(DeviceEvent::Reflect(reflected)) = translator.on_frame(NOW, &mut frame) else {
            panic!("not reflected");
        };
        let packet = Packet::read(reflected).unwrap();
        let (seen, tcp) = (
            Segment::read(&packet).unwrap(),
            TcpSlice::from_slice(packet.body),
        );
        assert_eq!((seen.from, seen.to), (translator.mirror_of(flow), SOCKET));

        let tcp = tcp.unwrap();
        let completed = Sum16BitWords::new()
            .add_slice(packet.body)
            .ones_complement();
        let right = tcp.calc_checksum_ipv4(MIRROR.octets(), OWN.octets());
        assert_eq!(
            (tcp.payload(), completed.to_be()),
            (&payload[..], right.unwrap())
        );
        let ip = Sum16BitWords::new().add_slice(&reflected[HEADER..][..20]);
        assert_eq!(ip.ones_complement(), 0);
    }
}

#[test]
fn a_flow_outlives_its_socket_until_both_fins_are_acknowledged() {
    let (mut translator, flow) = connected();
    let mirror = translator.mirror_of(flow);
    translator.reject(flow, Rejection::Refused);
    translator.release(NOW, flow);
    for frame in [
        segment(CLIENT, SERVER, "FA", [101, 501]),
        segment(SOCKET, mirror, "FA", [900, 102]),
        segment(CLIENT, SERVER, "A", [102, 700]),
        segment(SOCKET, mirror, "FA", [900, 102]),
        segment(CLIENT, SERVER, "A", [102, 901]),
    ] {
        assert_eq!(translator.poll_ended(), None);
        assert!(is_reflected(&mut translator, frame));
    }
    assert_eq!(translator.poll_ended(), Some(flow));

    assert!(!is_reflected(
        &mut translator,
        segment(CLIENT, SERVER, "A", [102, 901])
    ));
    let reset = header_of(&frames(&mut translator)[0]);
    assert!(reset.rst && reset.sequence_number == 901);
}

#[test]
fn only_a_released_connection_expires() {
    let (mut translator, flow) = connected();
    let later = NOW + 100 * IDLE_TIME;
    translator.expire(later);
    translator.release(later, flow);
    translator.expire(later + IDLE_TIME / 2);
    assert_eq!(translator.poll_ended(), None);
    translator.expire(later + IDLE_TIME);
    assert_eq!(translator.poll_ended(), Some(flow));
}

#[test]
fn no_other_socket_or_host_gets_a_flow() {
    let mut translator = Translator::new(OWN, MIRROR);
    let routed = SocketAddrV4::new([192, 168, 1, 12].into(), 50_000);
    assert_eq!(
        translator.on_frame(NOW, &mut segment(routed, SERVER, "S", [1, 0])),
        None
    );
    assert!(frames(&mut translator).is_empty());

    let flow = translator.open(NOW, Protocol::Tcp, PEER, 22).unwrap();
    translator.pair(flow, SOCKET_PORT);
    let mirror = translator.mirror_of(flow);
    assert!(!is_reflected(
        &mut translator,
        segment(CLIENT, mirror, "S", [1, 0])
    ));
    assert!(header_of(&frames(&mut translator)[0]).rst);

    // The second segment clears an earlier connection in TIME_WAIT.
    for flags in ["S", "R", "S"] {
        assert!(is_reflected(
            &mut translator,
            segment(SOCKET, mirror, flags, [1, 0])
        ));
    }
}

#[test]
fn a_rejection_names_the_programs_syn() {
    let mut translator = Translator::new(OWN, MIRROR);
    let flow = hold(&mut translator, segment(CLIENT, SERVER, "S", [u32::MAX, 0]));
    translator.reject(flow, Rejection::Refused);
    let reset = header_of(&frames(&mut translator)[0]);
    assert!(reset.rst && reset.ack && reset.acknowledgment_number == 0);

    let next = hold(&mut translator, segment(CLIENT, SERVER, "S", [7, 0]));
    translator.release(NOW, flow);
    translator.reject(next, Rejection::Unreachable);
    let error = frames(&mut translator).remove(0);
    let icmp = Icmpv4Slice::from_slice(Packet::read(&error).unwrap().body).unwrap();
    assert_eq!(icmp.icmp_type(), Rejection::Unreachable.to_icmp());
    assert_eq!(
        packet::quoted(icmp.payload()),
        Some((Protocol::Tcp, CLIENT, SERVER))
    );
    assert_eq!(icmp.payload()[24..], 7_u32.to_be_bytes());
}

#[test]
fn a_batch_of_datagrams_is_split() {
    let mut translator = Translator::new(OWN, MIRROR);
    let mut frame = packet::udp(CLIENT, SERVER, b"aaabbbc").unwrap();
    frame[1] = 5;
    frame[4..6].copy_from_slice(&3_u16.to_ne_bytes());
    let Some(DeviceEvent::Datagrams { datagrams, .. }) = translator.on_frame(NOW, &mut frame)
    else {
        panic!("no datagrams");
    };
    assert_eq!(datagrams, [&b"aaa"[..], b"bbb", b"c"]);
}

#[test]
fn floods_take_bounded_memory_and_spare_an_active_flow() {
    let (mut translator, _) = connected();
    let active = packet::udp(CLIENT, SERVER, b"x").unwrap();
    for port in 1..3_000 {
        let now = NOW + Duration::from_millis(port.into());
        let from = SocketAddrV4::new(OWN, port);
        translator.on_frame(now, &mut segment(from, SERVER, "S", [1, 0]));
        translator.on_frame(now, &mut packet::udp(from, SERVER, b"x").unwrap());

        let mut frame = active.clone();
        let event = translator.on_frame(now, &mut frame);
        assert!(port == 1 || matches!(event, Some(DeviceEvent::Datagrams { opens: None, .. })));
    }
    assert_eq!(translator.flows.all().len(), 1 + HELD_MAX + SENDING_MAX);

    while translator.open(NOW, Protocol::Tcp, PEER, 22).is_some() {}
    assert_eq!(translator.flows.all().len(), FLOWS_MAX);
    assert!(is_reflected(
        &mut translator,
        segment(CLIENT, SERVER, "A", [101, 501])
    ));
}

#[test]
fn damaged_frames_between_any_calls_break_no_promise() {
    let mirror = SocketAddrV4::new(MIRROR, 1_024);
    let echo = Icmpv4Type::EchoRequest(IcmpEchoHeader { id: 1, seq: 2 });
    let served = packet::udp(
        SocketAddrV4::new(PEER, 1_024),
        SocketAddrV4::new(OWN, 53),
        b"",
    );
    let mut samples = Vec::from_iter(packet::udp(CLIENT, SERVER, b"query"));
    samples.extend(packet::icmp(OWN, PEER, echo, b"ping"));
    samples.extend(packet::error_for(
        &served.unwrap(),
        Rejection::Refused.to_icmp(),
    ));
    for flags in ["S", "SA", "A", "FA", "R"] {
        samples.push(segment(CLIENT, SERVER, flags, [1, 2]));
        samples.push(segment(SOCKET, mirror, flags, [1, 2]));
    }

    for seed in 0..300 {
        let mut rng = Seed::new(seed).rng();
        let mut input = Vec::new();
        for _ in 0..60 {
            let mut frame = samples[rng.random_range(0..samples.len())].clone();
            for _ in 0..rng.random_range(0..3) {
                let at = rng.random_range(0..frame.len());
                frame[at] = rng.random();
            }
            frame.truncate(rng.random_range(0..8 * frame.len()));
            input.extend([rng.random(), u8::try_from(frame.len()).unwrap()]);
            input.extend(frame);
        }
        assert!(fuzz(&input), "no frame of seed {seed} had an effect");
    }
    assert!(!fuzz(&[0; 600]), "an empty frame had an effect");
}
