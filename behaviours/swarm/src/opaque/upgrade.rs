//! Newtypes for the substream upgrades of a behaviour's handler, in both directions.

/// Defines one direction. libp2p has separate traits and associated types for each.
macro_rules! direction {
    ($module:ident, $protocol:ident, $info:ident, $upgrade:ident, $send:ident, $method:ident) => {
        #[expect(missing_debug_implementations, reason = "the wrapped types have none")]
        pub(super) mod $module {
            use futures::{FutureExt, future::BoxFuture};
            use libp2p::{
                Stream,
                core::{UpgradeInfo, $upgrade},
                swarm::{
                    ConnectionHandler, NetworkBehaviour, THandler,
                    handler::{UpgradeInfoSend, $send},
                },
            };

            type Inner<B> = <THandler<B> as ConnectionHandler>::$protocol;

            pub struct Upgrade<B: NetworkBehaviour>(pub Inner<B>);
            pub struct OpenInfo<B: NetworkBehaviour>(pub <THandler<B> as ConnectionHandler>::$info);
            pub struct Negotiated<B: NetworkBehaviour>(pub <Inner<B> as $send>::Output);
            pub struct Error<B: NetworkBehaviour>(pub <Inner<B> as $send>::Error);
            pub struct ProtocolName<B: NetworkBehaviour>(<Inner<B> as UpgradeInfoSend>::Info);
            pub struct ProtocolNames<B: NetworkBehaviour>(<Inner<B> as UpgradeInfoSend>::InfoIter);

            impl<B: NetworkBehaviour> UpgradeInfo for Upgrade<B> {
                type Info = ProtocolName<B>;
                type InfoIter = ProtocolNames<B>;

                fn protocol_info(&self) -> ProtocolNames<B> {
                    ProtocolNames(UpgradeInfoSend::protocol_info(&self.0))
                }
            }

            impl<B: NetworkBehaviour> $upgrade<Stream> for Upgrade<B> {
                type Output = Negotiated<B>;
                type Error = Error<B>;
                type Future = BoxFuture<'static, Result<Negotiated<B>, Error<B>>>;

                fn $method(self, stream: Stream, name: ProtocolName<B>) -> Self::Future {
                    $send::$method(self.0, stream, name.0)
                        .map(|result| result.map(Negotiated).map_err(Error))
                        .boxed()
                }
            }

            impl<B: NetworkBehaviour> Iterator for ProtocolNames<B> {
                type Item = ProtocolName<B>;

                fn next(&mut self) -> Option<ProtocolName<B>> {
                    self.0.next().map(ProtocolName)
                }

                fn size_hint(&self) -> (usize, Option<usize>) {
                    self.0.size_hint()
                }
            }

            impl<B: NetworkBehaviour> Clone for ProtocolName<B> {
                fn clone(&self) -> Self {
                    Self(self.0.clone())
                }
            }

            impl<B: NetworkBehaviour> AsRef<str> for ProtocolName<B> {
                fn as_ref(&self) -> &str {
                    self.0.as_ref()
                }
            }
        }
    };
}

direction!(
    inbound,
    InboundProtocol,
    InboundOpenInfo,
    InboundUpgrade,
    InboundUpgradeSend,
    upgrade_inbound
);
direction!(
    outbound,
    OutboundProtocol,
    OutboundOpenInfo,
    OutboundUpgrade,
    OutboundUpgradeSend,
    upgrade_outbound
);
