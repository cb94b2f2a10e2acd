//! Tests of the compiled objects.

use std::collections::BTreeSet;

use object::{File, Object, ObjectSection, SectionKind};

use crate::{CALLS, COUNTERS, DOCKER_VIPS, NO_FETCH, OBJECT, SOCKETS, STAMPS};

/// Returns the constant operand of an instruction.
fn immediate(instruction: &[u8]) -> u32 {
    u32::from_le_bytes(*instruction.last_chunk().unwrap())
}

#[test]
fn every_counter_has_a_name_of_its_own_and_a_place() {
    let names: BTreeSet<_> = COUNTERS.iter().map(|counter| counter.name).collect();
    assert_eq!(names.len(), COUNTERS.len());
    assert!(names.len() <= 64, "the kernel's array has 64 places");
    assert!(names.contains("drop_no_back"));
}

/// The last helpers of two kernels (include/uapi/linux/bpf.h): `bpf_redirect_peer` and `bpf_task_pt_regs`.
const LAST_OF_5_10: u32 = 155;
const LAST_OF_5_15: u32 = 175;

/// The flags that both kernels know, for each helper and the argument that has them. The programs also try a newer flag
/// of `bpf_l4_csum_replace`, and do without it if the kernel refuses.
const FLAGS: [(u32, u8, u32); 10] = [
    (2, 4, 7),     // bpf_map_update_elem
    (9, 5, 3),     // bpf_skb_store_bytes
    (13, 3, 1),    // bpf_clone_redirect
    (20, 4, 1),    // bpf_skb_get_tunnel_key
    (21, 4, 15),   // bpf_skb_set_tunnel_key
    (23, 2, 1),    // bpf_redirect
    (50, 4, 0x7f), // bpf_skb_adjust_room
    (69, 4, 3),    // bpf_fib_lookup
    (152, 4, 0),   // bpf_redirect_neigh
    (155, 2, 0),   // bpf_redirect_peer
];

/// Returns the constant in an argument of a call: the last value that was written to its register before.
fn constant(before: &[&[u8]], register: u8) -> Option<u32> {
    // Loads, and all operations of arithmetic, write to the register in the lower half of the second byte.
    let writes = |code: &&&[u8]| matches!(code[0] & 7, 0 | 1 | 4 | 7) && code[1] & 15 == register;
    let code = before.iter().rev().find(writes)?;
    // BPF_MOV of a constant, with 32 or 64 bits.
    matches!(code[0], 0xb4 | 0xb7).then(|| immediate(code))
}

#[test]
fn the_programs_use_nothing_that_their_oldest_kernel_lacks() {
    let mut checked = BTreeSet::new();
    for (object, last) in
        [(OBJECT, LAST_OF_5_15), (SOCKETS, LAST_OF_5_15), (DOCKER_VIPS, LAST_OF_5_10)]
    {
        let (object, mut helpers) = (File::parse(object).unwrap(), BTreeSet::new());
        for section in object.sections().filter(|section| section.kind() == SectionKind::Text) {
            let code: Vec<&[u8]> = section.data().unwrap().chunks(8).collect();
            let section = section.name().unwrap();
            for (at, instruction) in code.iter().enumerate() {
                let (operation, kind) = (instruction[0], instruction[1] >> 4);
                let value = immediate(instruction);
                // BPF_ATOMIC. Only its plain addition is older than Linux 5.12.
                let is_atomic = matches!(operation, 0xc3 | 0xdb);
                assert!(!is_atomic || value == 0 || last > LAST_OF_5_10, "{section}: {value:#x}");
                if operation != 0x85 || kind == 1 {
                    continue;
                }
                assert_eq!(kind, 0, "{section} calls a function of the kernel that is no helper");
                assert!(value <= last, "{section}: helper {value}");
                helpers.insert(value);
                let flags = FLAGS.iter().find(|(helper, ..)| *helper == value);
                let flags = flags.and_then(|(_, register, known)| {
                    Some((constant(&code[..at], *register)?, known))
                });
                if let Some((flags, known)) = flags {
                    assert_eq!(flags & !known, 0, "{section}: flags {flags:#x} of helper {value}");
                    checked.insert(value);
                }
            }
        }
        assert!(helpers.contains(&1), "the lookup in a map: {helpers:?}");
    }
    assert!(checked.contains(&69) && checked.contains(&2), "{checked:?}");
}

/// Returns the number of atomic operations in an object that are no plain addition.
fn fetches(object: &[u8]) -> usize {
    let object = File::parse(object).unwrap();
    let code = object
        .sections()
        .filter(|it| it.kind() == SectionKind::Text)
        .flat_map(|it| it.data().unwrap().chunks(8));
    code.filter(|it| matches!(it[0], 0xc3 | 0xdb) && immediate(it) != 0).count()
}

#[test]
fn only_exact_round_robin_needs_atomics_that_return_a_value() {
    assert!(fetches(OBJECT) > 0 && fetches(SOCKETS) > 0);
    assert_eq!([NO_FETCH[0], NO_FETCH[1], DOCKER_VIPS, CALLS, STAMPS].map(fetches), [0; 5]);
}
