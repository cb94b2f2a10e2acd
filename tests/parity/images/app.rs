//! The server in the scenarios without a Swarm: `app NAME PORT`. As nginx does, it closes its listener at SIGTERM,
//! finishes its requests, and exits.
//!
//! | request | answer |
//! |---|---|
//! | `slow` | The server's name and the peer's address, after half a second |
//! | `call HOST` | The answer of the server at `HOST:80` to `slow` |
//! | `crash` | None: the process exits with an error |

use std::{
    env,
    ffi::c_int,
    io::{self, BufRead, BufReader, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    process,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

const SIGTERM: c_int = 15;
const SLOW_REQUEST: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn signal(number: c_int, handler: extern "C" fn(c_int)) -> usize;
}

extern "C" fn stop(_: c_int) {
    IS_STOPPING.store(true, Ordering::Relaxed);
}

fn main() -> io::Result<()> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [name, port] = &args[..] else { return Err(io::ErrorKind::InvalidInput.into()) };
    let port: u16 = port.parse().map_err(io::Error::other)?;
    // SAFETY: the handler only stores a flag.
    unsafe { signal(SIGTERM, stop) };

    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
    listener.set_nonblocking(true)?;
    thread::scope(|scope| {
        loop {
            match listener.accept() {
                Ok((stream, _)) => drop(scope.spawn(move || serve(name, &stream))),
                // Closing resets the connections in the backlog, so it has to be empty.
                Err(_) if IS_STOPPING.load(Ordering::Relaxed) => break drop(listener),
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    });
    Ok(())
}

fn serve(name: &str, mut stream: &TcpStream) -> io::Result<()> {
    let peer = stream.peer_addr()?.ip();
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;

    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["slow"] => {
            thread::sleep(SLOW_REQUEST);
            stream.write_all(format!("{name} {peer}\n").as_bytes())
        }
        ["call", host] => {
            let mut callee = TcpStream::connect((host, 80))?;
            callee.write_all(b"slow\n")?;
            io::copy(&mut callee, &mut stream).map(drop)
        }
        ["crash"] => process::exit(1),
        _ => Ok(()),
    }
}
