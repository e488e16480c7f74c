//! The read-only Docker API at a service's `docker.sock`. The replica that runs the service's VM serves it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `inventory` | follows the services that the VM may see |
//! | `container` | observes their states |
//! | `events` | keeps their changes |
//! | `documents` | describes them as Docker would |
//! | `filters` | the parameter `filters` |
//! | `routes` | answers requests |

mod container;
mod documents;
mod events;
mod filters;
mod inventory;
mod routes;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_hypervisor::net::user::docker::Server;
use lockstep_os::task;
use tokio::sync::Semaphore;

use self::inventory::Inventory;

/// Further connections of a guest wait.
const MAX_CONNECTIONS: usize = 256;
const MAX_HEAD_BYTES: usize = 64 << 10;

/// The server for the VM with this name. It follows the cluster from its first client on, so a client that returns
/// finds the events that it has missed.
pub fn server(vm: &str, sessions: Arc<Sessions>) -> Server {
    let (vm, shared, permits) = (vm.to_owned(), OnceLock::new(), Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    Arc::new(move |stream| {
        let inventory = shared.get_or_init(|| Arc::new(Inventory::start(vm.clone(), sessions.clone()))).clone();
        let permits = permits.clone();
        let answer = service_fn(move |request: hyper::Request<_>| {
            let (inventory, head) = (inventory.clone(), request.into_parts().0);
            task::any(async move { Ok::<_, Infallible>(routes::answer(&head, &inventory).await) })
        });
        task::any(async move {
            let _permit = permits.acquire().await;
            let mut http = http1::Builder::new();
            http.max_buf_size(MAX_HEAD_BYTES).title_case_headers(true);
            // The client learns of every error that matters to it.
            let _ = http.serve_connection(TokioIo::new(stream), answer).await;
        })
    })
}
