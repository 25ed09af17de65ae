//! Services whose replicas need a permit, among site managers with real keys.

use core::net::IpAddr;
use std::time::Duration;

use opus_apps::{Access, AppKind, PermitRole, SignedApp, Spec};
use opus_core::{Contact, Hint, Seed, Wire, codec, testing::Net};
use opus_model::Position;

use super::{
    ListedPort, Listing, Offer, Offers, PORTS_MAX, Port, REPLICAS_MAX, Replica, RouteMessage,
    Serving, replica::fitting,
};
use crate::{
    CellEvent, Command, Config, Event, Role, Site,
    access::tests::{OWNER, attachment, id, overlay, permit},
    wire::Message,
};

/// The nodes: the root with a replica, a cell's agent, and a node with clients in that cell.
const ROOT: u8 = 0;
const AGENT: u8 = 1;
const CLIENT: u8 = 2;

fn listing(ips: &[IpAddr]) -> Listing {
    let port = |replica| ListedPort {
        replica,
        load_level: 0,
        port: Port::from(80),
        ips: ips.to_vec(),
    };
    Listing::new(&(0..32).map(port).collect::<Vec<_>>())
}

fn offers(url: &str) -> Offers {
    let (capacity, url) = (Some(5), Some(url.to_owned()));
    Offers::new([(0, Offer { capacity, url })])
}

fn command(net: &mut Net<Site>, at: u8, command: Command) {
    net.command(id(at), command);
    net.run_for(Duration::from_millis(700));
}

fn deploy(net: &mut Net<Site>, serial: u64) {
    let mut spec = Spec::new("a", AppKind::Service, serial).unwrap();
    spec.access = Some(Access {
        serial,
        ..Access::OWNER_ONLY
    });
    let signed = SignedApp::sign(&spec, "main", &OWNER).unwrap();
    command(net, CLIENT, Command::deploy(signed.encode()));
}

fn service() -> Net<Site> {
    let site = |index: u8| {
        let mut config = Config::default();
        config.access.secret = [index; 32];
        let (me, seed) = (Contact::bare(id(index)), Seed::new(index.into()));
        (id(index), Site::new(config, me, 1, seed))
    };
    let mut net = Net::new([ROOT, AGENT, CLIENT].map(site));
    net.connect_all();
    deploy(&mut net, 1);
    let permits = [permit(ROOT, PermitRole::Serve, 1, None)];
    command(&mut net, ROOT, attachment(1, Role::Peer, &permits));
    let serving = Some(Serving {
        listing: Some(listing(&[[192, 0, 2, 1].into()])),
        offers: offers("https://example.org"),
        ..Serving::default()
    });
    let overlay = overlay();
    command(&mut net, ROOT, Command::Serving { overlay, serving });
    for (at, other) in [(AGENT, CLIENT), (CLIENT, AGENT)] {
        let [other, agent] = [other, AGENT].map(|index| Contact::bare(id(index)));
        command(&mut net, at, Command::Cell(CellEvent::Up(other)));
        command(&mut net, at, Command::Cell(CellEvent::Agent(agent)));
    }
    command(&mut net, CLIENT, Command::Subscribe { overlay, asks: 1.0 });
    net
}

/// All lists that the client's node has emitted.
fn lists(net: &Net<Site>) -> Vec<Vec<Replica>> {
    let list = |event: &Event| {
        let Event::Replicas { replicas, .. } = event else {
            return None;
        };
        Some(replicas.clone())
    };
    net.events_at(id(CLIENT)).filter_map(list).collect()
}

fn found(replicas: Vec<Replica>) -> Message {
    let word = RouteMessage::Found {
        replicas,
        need: 1.0,
        settled: true,
        page: None,
    };
    let overlay = overlay();
    Message::Route { overlay, word }
}

#[test]
fn agent_can_neither_redirect_nor_hide_by_altering_entries() {
    let alterations: [fn(&mut Replica); 6] = [
        |replica| replica.offers = Offers::default(),
        |replica| replica.offers = offers("https://example.com"),
        |replica| replica.proof = None,
        |replica| replica.listing = Some(listing(&[[203, 0, 113, 1].into()])),
        |replica| replica.contact.hint = Hint(vec![1].into()),
        |replica| replica.contact.id = id(AGENT),
    ];
    for alter in alterations {
        let mut net = service();
        let genuine = lists(&net).pop().unwrap();
        assert_eq!(genuine.len(), 1);
        assert_eq!(genuine[0].offers, offers("https://example.org"));
        net.events.clear();
        let mut altered = genuine.clone();
        alter(&mut altered[0]);
        net.receive(id(CLIENT), id(AGENT), found(altered));
        net.run_for(Duration::from_secs(5));
        // The node now subscribes at the root, and ignores its agent.
        net.receive(id(CLIENT), id(AGENT), found(Vec::new()));
        assert!(lists(&net).iter().all(|list| *list == genuine));
    }
}

#[test]
fn revoked_replica_is_dropped_without_the_root() {
    let mut net = service();
    assert_eq!(lists(&net).pop().unwrap().len(), 1);
    net.crash(id(ROOT));
    deploy(&mut net, 2);
    assert_eq!(lists(&net).pop().unwrap(), []);
}

#[test]
fn longest_list_with_proofs_fits_one_message() {
    let mut ips: Vec<IpAddr> = (0..5).map(|it| [it; 16].into()).collect();
    ips.extend((0..3).map(|it| IpAddr::from([it; 4])));
    let serving = Serving {
        ports: vec![Port::from(u32::MAX); PORTS_MAX],
        listing: Some(listing(&ips)),
        slots: u32::MAX,
        load: Some(1.0),
        ..Serving::default()
    };
    let contact = Contact {
        id: id(ROOT),
        hint: Hint(vec![255; Hint::BYTES_MAX].into()),
    };
    let place = Position([i32::MIN; 3], u32::MAX, u16::MAX).clamped();
    let mut replica = Replica::new(contact, Some(place), &serving);
    replica.proof = lists(&service()).pop().unwrap().remove(0).proof;
    assert!(replica.proof.is_some());
    let fits = |list: Vec<Replica>| {
        let bytes = codec::encode(&found(list));
        codec::decode::<Message>(&bytes, Message::LIMITS).unwrap();
    };
    fits(vec![replica.clone(); REPLICAS_MAX]);
    // With offers, a list may be shorter.
    for length in 1..=255 {
        replica.offers = offers(&"a".repeat(length));
        let mut list = vec![replica.with_factor(1.0); REPLICAS_MAX];
        list.truncate(fitting(list.iter()));
        assert!(list.len() >= REPLICAS_MAX / 2);
        fits(list);
    }
}
