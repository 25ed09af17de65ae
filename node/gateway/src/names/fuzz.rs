//! The fuzz target for DNS queries.

use std::net::Ipv4Addr;

use hickory_proto::{
    op::{Message, MessageType},
    rr::Name,
};

use super::{answer, serve};

/// Answers the input as a query to a zone without services. The reply must be a response to it.
pub fn query(bytes: &[u8]) -> bool {
    let Some(request) = serve::read(bytes) else {
        return false;
    };
    let zone = Name::from_ascii("opus.test.").expect("the name is valid");
    let target = answer::read(&request, &zone);
    let response = serve::respond(&zone, &request, Ipv4Addr::LOCALHOST.into(), &target, None);
    if let Some(reply) = answer::datagram(&request, &response) {
        let reply = Message::from_vec(&reply).expect("a reply is valid");
        assert_eq!(reply.metadata.id, request.metadata.id);
        assert_eq!(reply.metadata.message_type, MessageType::Response);
    }
    true
}
