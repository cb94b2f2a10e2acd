use proptest::{collection::vec, prelude::*};

use super::*;

fn graph(pairs: impl IntoIterator<Item = (usize, usize)>) -> CallGraph {
    let vertex = |n: usize| Vertex {
        stack: (n >= 4).then(|| (n / 4).to_string()),
        name: n.to_string(),
        is_sink: false,
    };
    pairs.into_iter().map(|(from, to)| [from, to].map(vertex)).collect()
}

fn overlaps(rect: &Rect, [x1, y1]: [f64; 2], [x2, y2]: [f64; 2]) -> bool {
    x1.max(x2) > rect.x + 0.1
        && x1.min(x2) < rect.x + rect.width - 0.1
        && y1.max(y2) > rect.y
        && y1.min(y2) < rect.y + rect.height
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn no_edge_crosses_a_box(pairs in vec((0..20_usize, 0..20_usize), 0..30)) {
        check(&graph(pairs));
    }
}

#[test]
fn only_a_frame_around_a_foreign_box_is_left_out() {
    let callers = [8, 2, 2, 2, 17, 12, 16, 8, 9, 1, 18, 12];
    let destinations = [3, 3, 16, 5, 14, 1, 17, 17, 3, 4, 2, 8];
    let drawing = check(&graph(callers.into_iter().zip(destinations)));
    let frames: Vec<_> = drawing.stacks.iter().map(|(name, _)| name).collect();
    assert_eq!(frames, ["1", "2", "4"]);
}

fn check(calls: &CallGraph) -> Drawing {
    let drawing = draw(calls, Deadline(Instant::now() + Duration::from_mins(1))).unwrap();
    assert_eq!(drawing.edges.len(), calls.len());
    for (vertex, rect) in &drawing.boxes {
        for edge in &drawing.edges {
            assert!(
                !edge.points.windows(2).any(|it| overlaps(rect, it[0], it[1])),
                "{edge:?} crosses {vertex:?}"
            );
        }
        let covers =
            |it: &Rect| overlaps(it, [rect.x, rect.y], [rect.x + rect.width, rect.y + rect.height]);
        assert_eq!(drawing.boxes.iter().filter(|(_, it)| covers(it)).count(), 1);
        let frames: Vec<_> =
            drawing.stacks.iter().filter(|(_, it)| covers(it)).map(|(name, _)| name).collect();
        assert_eq!(frames, Vec::from_iter(&vertex.stack), "the frames around {vertex:?}");
    }
    drawing
}

#[test]
fn a_map_past_a_limit_is_refused_with_a_remedy() {
    let error = |calls| draw(&calls, Deadline(Instant::now())).unwrap_err();
    assert!(error(graph((0..=MAX_EDGES).map(|n| (0, n)))).contains("limit is 300. Choose a stack"));
    assert!(error(graph([(0, 1)])).contains("takes too long. Choose a stack"));
}

#[test]
fn the_cache_follows_the_calls() {
    let mut cache = LayoutCache::default();
    for count in [0, 1, 1, 2] {
        assert_eq!(cache.draw(graph((0..count).map(|n| (9, n)))).unwrap().edges.len(), count);
    }
}
