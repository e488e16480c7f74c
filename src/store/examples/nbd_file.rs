//! Serves a file by NBD, to compare the server with `nbdkit file`: `nbd_file ADDRESS:PORT FILE`.

use std::path::Path;
use std::sync::Arc;

use lockstep_store::nbd::server::serve;
use lockstep_store::volume::File;
use tokio::net::TcpListener;
use tokio::sync::watch;

#[tokio::main]
async fn main() -> std::io::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, address, file] = &arguments[..] else {
        return Err(std::io::Error::other("usage: nbd_file ADDRESS:PORT FILE"));
    };
    // As the only one, it is also found without a name.
    let exports = [("disk".to_string(), Arc::new(File::open(Path::new(file), false)?))].into();
    serve(TcpListener::bind(address).await?, watch::channel(Arc::new(exports)).1).await;
    Ok(())
}
