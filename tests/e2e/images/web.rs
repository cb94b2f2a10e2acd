//! The server in the containers of the Docker tests. `build.rs` links it statically, so it needs no libraries in an
//! image.
//!
//! The server answers HTTP requests on port 80 with its host name, the client's address, and a page from its
//! environment. At `/page` the page comes first. Datagrams to port 80 get only the host name and the client's address,
//! but those that begin with `echo` come back unchanged.
//! `/hits` increments a counter in the redis server `redis`, and `/hits/NAME` in the redis server `NAME`. `/ask/NAME`
//! sends a datagram to another container that runs this program, always from the same connected socket, and returns the
//! answer. After SIGTERM the program continues to answer for two seconds, like a program that shuts down gracefully.
//!
//! | environment variable | meaning |
//! |---|---|
//! | `PAGE` | the page; the default is `web` |
//! | `PORT` | the port; the default is 80 |
//! | `DUAL_STACK` | if it is set, the server listens on IPv6 too |
//! | `START_AFTER_MS` | the delay before it listens |
//! | `GREET` | the name of its node, such as `n2`. It then greets and echoes, for the chaos tests |
//! | `EXTRA` | if it is set, the greeting marks the task as one that a fault added |

use std::env;
use std::ffi::c_int;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::exit;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

const SIGTERM: c_int = 15;
const SIGINT: c_int = 2;
/// The time for which the program answers after SIGTERM. On a busy machine the agent learns late that the container is
/// ending.
const END_AFTER: Duration = Duration::from_secs(2);

static ENDS: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn signal(number: c_int, handler: extern "C" fn(c_int)) -> usize;
}

extern "C" fn end(_: c_int) {
    ENDS.store(true, Ordering::Relaxed);
}

fn main() {
    // SAFETY: the handler only stores a flag.
    unsafe {
        signal(SIGTERM, end);
        signal(SIGINT, end);
    }
    thread::spawn(serve);
    while !ENDS.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(10));
    }
    thread::sleep(END_AFTER);
}

fn serve() {
    let port = number("PORT").unwrap_or(80) as u16;
    let start_after = number("START_AFTER_MS").unwrap_or(0);
    thread::sleep(Duration::from_millis(start_after));
    let at = match env::var_os("DUAL_STACK") {
        Some(_) => SocketAddr::from(([0_u16; 8], port)),
        None => SocketAddr::from(([0, 0, 0, 0], port)),
    };
    let (tcp, udp) = match (TcpListener::bind(at), UdpSocket::bind(at)) {
        (Ok(tcp), Ok(udp)) => (tcp, udp),
        (Err(error), _) | (_, Err(error)) => {
            eprintln!("port {port}: {error}");
            exit(1);
        }
    };
    if let Some(node) = env::var("GREET").ok().and_then(|name| name.get(1..2)?.parse::<u8>().ok()) {
        return greet(&tcp, udp, node - 1);
    }
    thread::spawn(move || {
        let mut question = [0; 2048];
        while let Ok((length, client)) = udp.recv_from(&mut question) {
            match question[..length].starts_with(b"echo") {
                true => udp.send_to(&question[..length], client).ok(),
                false => udp.send_to(who(client).as_bytes(), client).ok(),
            };
        }
    });
    for stream in tcp.incoming().flatten() {
        thread::spawn(move || answer(&stream));
    }
}

/// Greets each client with the node and the client's address, and then echoes.
fn greet(tcp: &TcpListener, udp: UdpSocket, node: u8) {
    let is_extra = env::var_os("EXTRA").is_some();
    let greeting = move |client: SocketAddr| format!("{node} {is_extra} {}\n", client.ip());
    thread::spawn(move || {
        let mut number = [0; 8];
        while let Ok((_, client)) = udp.recv_from(&mut number) {
            udp.send_to(&[&number, greeting(client).as_bytes()].concat(), client).ok();
        }
    });
    for stream in tcp.incoming().flatten() {
        thread::spawn(move || {
            (&stream).write_all(greeting(stream.peer_addr()?).as_bytes())?;
            std::io::copy(&mut &stream, &mut &stream)
        });
    }
}

/// Answers all requests on a connection.
fn answer(mut stream: &TcpStream) -> Option<()> {
    let client = stream.peer_addr().ok()?;
    let mut lines = BufReader::new(stream).lines();
    loop {
        let request = lines.next()?.ok()?;
        let mut closes = false;
        loop {
            let header = lines.next()?.ok()?.to_ascii_lowercase();
            closes |= header == "connection: close";
            if header.is_empty() {
                break;
            }
        }
        let path = request.split(' ').nth(1)?;
        let (status, body) = match path.strip_prefix("/hits") {
            Some(name) => match hit(name.trim_start_matches('/')) {
                Ok(count) => ("200 OK", format!("hits: {count}\n") + &who(client)),
                Err(error) => ("503 Service Unavailable", format!("redis: {error}\n")),
            },
            None if path.starts_with("/ask/") => match ask(&path[5..]) {
                Ok(answer) => ("200 OK", answer),
                Err(error) => ("503 Service Unavailable", format!("{error}\n")),
            },
            None if path == "/page" => ("200 OK", page() + &who(client)),
            None => ("200 OK", who(client) + &page()),
        };
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .ok()?;
        if closes {
            return Some(());
        }
    }
}

fn who(client: SocketAddr) -> String {
    let client = SocketAddr::new(client.ip().to_canonical(), client.port());
    let host = fs::read_to_string("/etc/hostname").unwrap_or_default();
    format!("hostname: {}\nclient: {client}\n", host.trim())
}

fn page() -> String {
    let page = env::var("PAGE").unwrap_or_else(|_| "web".to_owned());
    format!("page: {page}\n")
}

/// Increments the counter in the redis server with this name.
fn hit(name: &str) -> Result<u64, String> {
    let name = if name.is_empty() { "redis" } else { name };
    let count = || -> std::io::Result<String> {
        let mut redis = TcpStream::connect((name, 6379))?;
        redis.set_read_timeout(Some(Duration::from_secs(2)))?;
        redis.write_all(b"INCR hits\r\n")?;
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n") {
            let mut byte = [0];
            redis.read_exact(&mut byte)?;
            answer.push(byte[0]);
        }
        Ok(String::from_utf8_lossy(&answer).into_owned())
    };
    let answer = count().map_err(|error| error.to_string())?;
    let count = answer
        .trim()
        .strip_prefix(':')
        .and_then(|count| count.parse().ok());
    count.ok_or(answer)
}

/// Sends a datagram and returns the answer. The first call connects the socket to `name`, and later calls reuse it.
fn ask(name: &str) -> std::io::Result<String> {
    static SOCKET: OnceLock<UdpSocket> = OnceLock::new();
    let socket = match SOCKET.get() {
        Some(socket) => socket,
        None => {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect((name, 80))?;
            socket.set_read_timeout(Some(Duration::from_millis(200)))?;
            SOCKET.get_or_init(|| socket)
        }
    };
    socket.send(b"who?")?;
    let mut answer = [0; 1024];
    let length = socket.recv(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
}

fn number(name: &str) -> Option<u64> {
    env::var(name).ok()?.parse().ok()
}
