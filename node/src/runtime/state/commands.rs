//! Operations that the service and the daemon run in the event loop.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use libp2p::{Multiaddr, PeerId, Stream};
use opus_apps::AppRef;
use opus_core::{Contact, NodeId, OverlayId};
use opus_dicast::aggregate::{KeySpec, Sample};
use opus_fetch::Digest;
use opus_market::{Money, cell as trader, cell::Offers};
use opus_model::money::micro;
use opus_site::{
    Carry, Command, Lending, Refusal, Restraint, Role, Traffic, keys::Program, routes::Port,
};
use opus_swarm::streams::Inbound;
use tokio::sync::{mpsc, oneshot};

use super::Core;
use crate::{
    config::{Apps, LinkPrices, Offer},
    ledger::{Ended, Ledger},
    net::{Behaviour, NetOptions, endpoint::Endpoint},
    runtime::{
        attachments::{AttachReply, DeployReply},
        endpoints::Sought,
        event_log::Level,
        keys::KeyReply,
        limits::{MONTH_USED_UP, Permits},
        replicas::Report,
        routes::Followed,
    },
    traffic::{Activity, AppTable},
};

impl Core {
    /// All that the node speaks with its peers, to give orders to.
    pub fn behaviour(&mut self) -> &mut Behaviour {
        self.ctx.behaviour()
    }

    /// Takes where a contact may be reached. Returns whether any of it is good for dialling.
    pub fn learn_hint(&mut self, contact: &Contact) -> bool {
        self.ctx.learn_hint(contact)
    }

    /// Asks Kademlia for peers near a name: to fill the mesh, or to find one peer's address.
    pub fn seek(&mut self, near: PeerId) {
        self.ctx.seek(near);
    }

    /// What [`Core::proven_addresses`] said a few minutes ago, in the last run of this node.
    pub fn restore_reach(&mut self, addresses: Vec<Multiaddr>) {
        self.addresses.restore_reach(&mut self.ctx, addresses);
    }

    /// The accounts, up to date.
    pub fn activity(&mut self) -> &Activity {
        self.limits.activity(&self.ctx)
    }

    /// Takes the payload that the month's record lacks.
    pub fn take_payload(&mut self) -> AppTable<256> {
        self.limits.take_payload(&self.ctx)
    }

    /// Says what a key is, for the whole network.
    pub fn define_key(&mut self, name: &str, spec: KeySpec) -> KeyReply {
        self.keys.define_key(&mut self.ctx, name, spec)
    }

    /// Sets this node's value of a key, for as long as the program is connected.
    pub fn set_key(&mut self, program: &Program, name: &str, sample: Sample) -> KeyReply {
        self.keys.set_key(&mut self.ctx, program, name, sample)
    }

    /// Withdraws the value that this connection set.
    pub fn unset_key(&mut self, conn: u64, name: &str) -> KeyReply {
        self.keys.unset_key(&mut self.ctx, conn, name)
    }

    /// A program says how many slots an application could use for the requests that come in at this
    /// node. `false`: too many programs say such things.
    pub fn want_slots(&mut self, conn: u64, app: OverlayId, slots: f64) -> bool {
        self.market.want_slots(&mut self.ctx, conn, app, slots)
    }

    /// What an application could buy, as the agent of our cell knows it.
    pub fn ask_offers(&mut self, app: OverlayId) -> oneshot::Receiver<Option<Box<Offers>>> {
        self.market.ask_offers(&mut self.ctx, app)
    }

    /// From here on what leases cost is written down there.
    pub fn keep_ledger(&mut self, ledger: Ledger) {
        self.market.keep_ledger(ledger);
    }

    /// Slots are for what these settings let run, from here on.
    pub fn serve_as(&mut self, programs: Apps) {
        self.market.serve_as(&mut self.ctx, programs);
    }

    /// A service whose clients ask at this node: from here on the node knows who serves it.
    ///
    /// Errors: an application that is not known, or is no service.
    pub fn follow(&mut self, app: &AppRef) -> Result<Arc<Followed>, Refusal> {
        self.routes.follow(&mut self.ctx, app)
    }

    /// The program at an endpoint takes clients. Who was told of others meanwhile goes to those.
    pub fn on_endpoint_reached(&mut self, service: OverlayId, endpoint: Endpoint) {
        self.routes
            .on_endpoint_reached(&mut self.ctx, service, endpoint);
    }

    /// Sets the addresses of the gateways. No replica counts as being there, whatever a program
    /// reports, or clients would go in circles.
    pub fn set_fronts(&mut self, fronts: Vec<SocketAddr>) {
        self.replicas.set_fronts(fronts);
    }

    /// Endpoints to be tried; `None` after the first call.
    pub fn sought(&mut self) -> Option<mpsc::Receiver<Sought>> {
        self.endpoints.sought()
    }

    /// Fetches an item, if this node lacks it. `None`: nobody has it.
    pub fn fetch(&mut self, digest: Digest) -> oneshot::Receiver<Option<Bytes>> {
        self.downloads.fetch(&mut self.ctx, digest)
    }

    /// Deploys, updates or retires an application by its signed spec.
    pub fn deploy(&mut self, signed: Vec<u8>, dry_run: bool) -> oneshot::Receiver<DeployReply> {
        self.attachments.deploy(&mut self.ctx, signed, dry_run)
    }

    /// Attaches a local program.
    pub fn attach(
        &mut self,
        app: AppRef,
        role: Role,
        resume: Option<(NodeId, u64)>,
    ) -> oneshot::Receiver<AttachReply> {
        self.attachments.attach(&mut self.ctx, app, role, resume)
    }

    /// Puts `permits` in force. Call it about once a second, and after each change.
    pub fn obey(&mut self, permits: Permits) {
        let lending = self.limits.with_upload(&self.ctx, permits.lending);
        let is_open = lending.carry == Carry::All;
        let continues = is_open && lending.restraint < Restraint::Shed;
        let accepts = is_open && lending.restraint == Restraint::None;
        self.ctx.guard.traffic().refuse_circuits(!continues);
        self.addresses.allow_circuits(&mut self.ctx, accepts);
        self.limits.allow_programs(permits.programs_may_send);
        if !permits.programs_may_send {
            self.end_metered_sinks();
        }
        self.ctx.data.set_ring_bytes(permits.ring_bytes);
        let behaviour = self.ctx.behaviour();
        behaviour
            .opus
            .fetch
            .command(opus_fetch::Command::PassOn(accepts));
        behaviour
            .links
            .addresses
            .accept(permits.accepts_connections);
        if self.ctx.guard.traffic().is_offline() {
            self.limits.go_offline(&mut self.ctx);
        } else {
            self.limits.resume_listening(&mut self.ctx);
        }
        self.addresses.report_reachability(&mut self.ctx);
        self.lend(lending);
    }

    /// Ends the attachments that receive over a connection which the month counts. They can take no
    /// more frames, and in a complete application they would hold up all other receivers.
    fn end_metered_sinks(&mut self) {
        let meter = self.ctx.guard.traffic().meter();
        let routes = self.ctx.peers.routes();
        let metered = routes.filter(|(_, route)| meter.counts_for_month(route.zone));
        let metered: Vec<_> = metered
            .filter_map(|(peer, _)| opus_swarm::node_id(peer))
            .collect();
        for row in self.ctx.site().attachments() {
            let parent = self
                .ctx
                .site()
                .edges(row.overlay)
                .and_then(|(parent, _)| parent);
            if row.role != Role::Source && parent.is_some_and(|it| metered.contains(&it)) {
                self.attachments
                    .report_end(row.att, MONTH_USED_UP.to_owned());
                self.detach(row.att);
                self.limits.cut_off(row.overlay);
            }
        }
    }

    /// Reports the policy and the spare capacity. Call it about once a second.
    pub fn lend(&mut self, lending: Lending) {
        let (lending, traffic) = (Box::new(lending), self.ctx.data.inspect(Traffic::of));
        let command = Command::Lend { lending, traffic };
        self.ctx.site_command(command);
        self.market.update_choice(&mut self.ctx);
    }

    /// Applies the connection limits, lists and bootstrap addresses of `options`, and closes the
    /// connections that the lists no longer admit. All other options need a restart.
    pub fn reconfigure(&mut self, options: NetOptions) {
        self.ctx
            .guard
            .reconfigure(&options.bootstrap, options.lists.clone());
        self.ctx.behaviour().links.reconfigure(&options);
        for connection in self.ctx.peers.unlisted(&options.lists) {
            self.ctx.swarm.close_connection(connection);
        }
        if self.ctx.options.bootstrap != options.bootstrap {
            self.health.forget_bootstrap_failure();
        }
        self.ctx.options.bootstrap = options.bootstrap;
        self.ctx.options.lists = options.lists;
    }

    /// Dials an address that the operator wrote.
    pub fn dial(&mut self, peer: PeerId, address: Multiaddr) {
        let now = self.ctx.clock.now();
        self.ctx.book_mut().write(now, peer, address);
        self.ctx.behaviour().links.peers.hurry();
    }

    /// Leaves every overlay, children handed over, and the tree, posts handed over. The loop goes
    /// on for as long as it is asked.
    pub fn drain(&mut self) {
        if !std::mem::replace(&mut self.ctx.draining, true) {
            self.ctx
                .log
                .tell(Level::Info, "life", "draining: leaving every overlay");
            self.ctx.site_command(Command::Drain);
            self.market.drain(&mut self.ctx);
            self.hierarchy.leave(&mut self.ctx);
        }
    }

    /// The system's clock was corrected; it showed `epoch` since 1970 at [`Time::ZERO`]. Grants,
    /// records, leases, the ledger and link statistics follow it.
    pub fn set_clock(&mut self, epoch: Duration) {
        self.ctx.epoch = epoch;
        let clock = opus_probe::Command::Clock(epoch);
        self.ctx.behaviour().opus.probe.command(clock);
        let ms = u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX);
        self.ctx.trader_command(trader::Command::Clock(ms));
        self.endpoints.renew();
    }

    /// Applies the prices of a reloaded configuration. If they have changed, they replace those of
    /// [`Self::set_prices`].
    pub fn configure_prices(&mut self, prices: LinkPrices) {
        self.ctx
            .prices
            .configure(self.ctx.swarm.behaviour_mut(), prices);
    }

    /// Overrides the link prices in all overlays, until the node stops.
    pub fn set_prices(&mut self, prices: LinkPrices) {
        if self.ctx.prices.set(self.ctx.swarm.behaviour_mut(), prices) {
            let msg = "what links cost was changed, until the node ends: opus-node prices";
            self.ctx.log.tell(Level::Info, "overlay", msg);
        }
    }

    /// Ends an attachment.
    pub fn detach(&mut self, att: u32) {
        self.attachments.forget(att);
        self.replicas.remove(att);
        self.ctx.data.close_queue(att);
        self.ctx.site_command(Command::Detach { att });
    }

    /// Marks an attachment as that of a component, which runs in a slot.
    pub fn mark_component(&mut self, att: u32) {
        let command = Command::InSlot { att };
        self.ctx.site_command(command);
    }

    /// Withdraws the demands and key values of a closed connection.
    pub fn end_program(&mut self, conn: u64) {
        self.market.withdraw_demands(&mut self.ctx, conn);
        self.keys.withdraw_all(&mut self.ctx, conn);
    }

    /// Keeps an item, and gives it to nodes that ask.
    pub fn hold(&mut self, bytes: Bytes) {
        self.ctx
            .behaviour()
            .opus
            .fetch
            .command(opus_fetch::Command::Hold(bytes));
    }

    /// Changes the slots and the reserve price that the node offers.
    pub fn set_offer(&mut self, offer: Offer) {
        self.ctx.trader_command(trader::Command::Slots {
            slots: offer.slots,
            reserve: Money(micro(offer.reserve)),
        });
    }

    /// An epoch of the ledger is on disk: the agent of our cell shall sign its end.
    pub fn close_epoch(&mut self, ended: Ended) {
        let Ended { epoch, head } = ended;
        self.ctx
            .trader_command(trader::Command::Close { epoch, head });
    }

    /// A program here is a replica, and listens on these ports; peers may bring clients to the TCP
    /// ports `inner`. `leased`: in slots of the market.
    pub fn serve(
        &mut self,
        overlay: OverlayId,
        att: u32,
        ports: Vec<Port>,
        inner: Vec<u16>,
        leased: bool,
    ) {
        self.replicas.insert(overlay, att, ports, inner, leased);
        self.replicas.announce(&mut self.ctx, self.market.leases());
    }

    /// An attached program says what it did.
    pub fn report(&mut self, overlay: OverlayId, att: u32, report: Report) {
        let counts = [report.served, report.in_time];
        self.ctx
            .trader_command(trader::Command::Served(overlay, counts));
        if self.replicas.set_report(overlay, att, report) {
            self.replicas.announce(&mut self.ctx, self.market.leases());
        }
    }

    /// What peers open for their clients; `None` after the first call.
    pub fn tunnels(&mut self) -> Option<Inbound> {
        self.ctx.behaviour().opus.tunnels.inbound()
    }

    /// Opens a substream to a node, for clients on their way to its replica of a service. If there
    /// is no connection, each of the two tries to open one, and the substream waits for that.
    pub fn open_tunnels(
        &mut self,
        to: &Contact,
        service: OverlayId,
    ) -> futures::channel::oneshot::Receiver<Stream> {
        self.ctx.prepare_dial(to);
        let opus = &mut self.ctx.behaviour().opus;
        if !opus.tunnels.reaches(to.id) {
            opus.site.command(Command::Meet {
                overlay: service,
                replica: to.id,
            });
        }
        opus.tunnels.open(to.id)
    }
}
