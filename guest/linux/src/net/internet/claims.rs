//! Which container has which port. They share the network stack, and two with `SO_REUSEPORT` would otherwise each get
//! half of the other's clients.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::string::String;

use lockstep_runtime::single::Single;

use crate::errno::{Answer, EADDRINUSE};
use crate::process::namespace;

/// The name of the container that has a port. Each of its sockets at that port holds it.
pub type Claim = Rc<String>;

/// By whether the port is TCP's, and its number.
static CLAIMS: Single<BTreeMap<(bool, u16), Weak<String>>> = Single::new(BTreeMap::new());

/// Gives a port to the running container. `None`: the machine has only one, or the port is any free one.
pub fn claim(is_stream: bool, port: u16) -> Answer<Option<Claim>> {
    let (own, claims) = (namespace::current(), &mut *CLAIMS.borrow_mut());
    if own.name.is_empty() || port == 0 {
        return Ok(None);
    }
    let claim = claims.get(&(is_stream, port)).and_then(Weak::upgrade).unwrap_or_else(|| Rc::new(own.name.clone()));
    if *claim != own.name {
        own.conflict.replace(Some((port, String::clone(&claim))));
        return Err(EADDRINUSE);
    }
    own.conflict.borrow_mut().take_if(|(refused, _)| *refused == port);
    if claims.len().is_power_of_two() {
        claims.retain(|_, claim| claim.strong_count() > 0);
    }
    claims.insert((is_stream, port), Rc::downgrade(&claim));
    Ok(Some(claim))
}
