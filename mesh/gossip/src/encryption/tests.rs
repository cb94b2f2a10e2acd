use super::*;

fn node(name: &str) -> NodeId {
    NodeId::of_name(name)
}

fn ring(key: &Key) -> Secrets {
    Secrets::new(Some(Keyring::new(key.clone())), "test".to_owned())
}

#[test]
fn a_datagram_opens_only_once() {
    let key = Key::generate().unwrap();
    let mut one = DatagramCipher::new(ring(&key), node("one"), 1, 10);
    let mut two = DatagramCipher::new(ring(&key), node("two"), 2, 10);
    let packet = one.seal(b"hello");
    assert_eq!(two.open(&packet), Ok((node("one"), Bytes::from_static(b"hello"))));
    assert_eq!(two.open(&packet), Err(DatagramError::Replay));
    // A restart begins a new session, and its counters start again.
    let mut again = DatagramCipher::new(ring(&key), node("one"), 3, 10);
    assert!(two.open(&again.seal(b"hello")).is_ok());
}

#[test]
fn old_sessions_do_not_make_a_replay_possible() {
    let key = Key::generate().unwrap();
    let mut two = DatagramCipher::new(ring(&key), node("two"), 2, 10);
    let mut senders: Vec<_> =
        (0..20).map(|session| DatagramCipher::new(ring(&key), node("one"), session, 10)).collect();
    let recorded: Vec<Bytes> = senders.iter_mut().map(|it| it.seal(b"hello")).collect();
    assert!(recorded.iter().all(|packet| two.open(packet).is_ok()));
    assert!(two.open(&senders[0].seal(b"still here")).is_ok());
    assert!(recorded.iter().all(|packet| two.open(packet) == Err(DatagramError::Replay)));
}

#[test]
fn a_machine_that_is_restored_with_its_memory_uses_no_nonce_again() {
    let key = Key::generate().unwrap();
    let mut two = DatagramCipher::new(ring(&key), node("two"), 2, 10);
    // Each copy has the same state and the same random numbers, and goes on at another time.
    for seconds in [1, 60, 120] {
        let mut one = DatagramCipher::new(ring(&key), node("one"), 1, 10);
        for at in [0, seconds] {
            one.mind_the_clock(UNIX_EPOCH + Duration::from_secs(at), || 7);
        }
        assert_eq!(one.session == 1, seconds == 1);
        assert!(two.open(&one.seal(b"hello")).is_ok(), "{seconds}");
    }
}

#[test]
fn no_byte_can_be_changed() {
    let key = Key::generate().unwrap();
    let mut one = DatagramCipher::new(ring(&key), node("one"), 1, 10);
    let mut two = DatagramCipher::new(ring(&key), node("two"), 2, 10);
    let packet = one.seal(b"hello");
    for index in 0..packet.len() {
        let mut forged = packet.to_vec();
        forged[index] ^= 1;
        assert!(two.open(&forged).is_err(), "byte {index}");
        assert!(two.open(&packet[..index]).is_err(), "cut at {index}");
    }
    // Forged packets change no state: the original still opens.
    assert!(two.open(&packet).is_ok());
}

#[test]
fn another_key_or_cluster_is_refused() {
    let key = Key::generate().unwrap();
    let other = Key::generate().unwrap();
    let mut one = DatagramCipher::new(ring(&key), node("one"), 1, 10);
    let mut stranger = DatagramCipher::new(ring(&other), node("two"), 2, 10);
    let packet = one.seal(b"hello");
    assert_eq!(stranger.open(&packet), Err(DatagramError::UnknownKey(key.id())));
    let elsewhere = Secrets::new(Some(Keyring::new(key)), "elsewhere".to_owned());
    let mut elsewhere = DatagramCipher::new(elsewhere, node("two"), 2, 10);
    assert_eq!(elsewhere.open(&packet), Err(DatagramError::Decrypt));
    let open = Secrets::new(None, "test".to_owned());
    let mut open = DatagramCipher::new(open, node("two"), 2, 10);
    assert!(matches!(open.open(&packet), Err(DatagramError::UnknownKey(_))));
}

#[test]
fn a_key_is_rotated_without_a_gap() {
    let (old, new) = (Key::generate().unwrap(), Key::generate().unwrap());
    let mut one = DatagramCipher::new(ring(&old), node("one"), 1, 10);
    let mut two = DatagramCipher::new(ring(&old), node("two"), 2, 10);
    assert!(two.open(&one.seal(b"old")).is_ok());
    let mut keys = Keyring::new(old.clone());
    keys.install(new.clone()).unwrap();
    two.set_ring(keys.clone());
    keys.use_key(new.id()).unwrap();
    one.set_ring(keys.clone());
    assert!(two.open(&one.seal(b"new")).is_ok());
    assert!(one.open(&two.seal(b"old still")).is_ok());
    two.set_ring(keys.clone());
    let late = two.seal(b"new");
    keys.remove(old.id()).unwrap();
    one.set_ring(keys);
    assert!(one.open(&late).is_ok());
}

#[test]
fn the_window_slides() {
    let mut window = Window::default();
    assert!(!window.admit(0));
    assert!(window.admit(5));
    assert!(window.admit(3), "late ones are let in");
    assert!(!window.admit(3));
    assert!(window.admit(2000));
    assert!(!window.admit(5), "too old to tell");
    assert!(window.admit(1999));
    assert!(window.admit(977));
    assert!(!window.admit(976));
    assert!(window.admit(u64::MAX));
    assert!(!window.admit(u64::MAX));
    assert!(!window.admit(2001));
    assert!(window.admit(u64::MAX - 1000));
}

#[test]
fn sessions_take_bounded_room() {
    let key = Key::generate().unwrap();
    let mut two = DatagramCipher::new(ring(&key), node("two"), 2, 10);
    for session in 0..1000 {
        let name = format!("n{}", session % 100);
        let mut sender = DatagramCipher::new(ring(&key), node(&name), session, 10);
        assert!(two.open(&sender.seal(b"x")).is_ok());
    }
    assert!(two.sessions.len() <= 20, "{}", two.sessions.len());
}
