//! Draws the map from left to right with `dugong`, a port of the layout library dagre.
//!
//! All boxes have the same width, so they stand in columns. The library keeps a lane free wherever an edge passes a column. An edge
//! is level there and bends only between columns, so it crosses no box. Lengths are CSS pixels.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dugong::{
    EdgeLabel, GraphLabel, NodeLabel, Point, RankDir, WorkControl, WorkError,
    graphlib::{Graph, GraphOptions},
};
use serde::Serialize;

const MAX_EDGES: usize = 300;
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a failed layout is tried again.
const RETRY_INTERVAL: Duration = Duration::from_mins(2);
const CACHED_DRAWINGS: usize = 8;
const BOX_WIDTH: f64 = 130.0;
const BOX_HEIGHT: f64 = 22.0;
const REMEDY: &str = "Choose a stack, or a service in the table.";

/// The edges, each from a caller to a destination.
pub(crate) type CallGraph = BTreeSet<[Vertex; 2]>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Vertex {
    pub stack: Option<String>,
    pub name: String,
    /// True for `(outside)` and its like as a destination. A second box avoids edges that run backwards.
    #[serde(skip)]
    pub is_sink: bool,
}

#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Drawing {
    boxes: Vec<(Vertex, Rect)>,
    stacks: Vec<(String, Rect)>,
    edges: Vec<Edge>,
}

/// A rectangle with its upper left corner.
#[derive(Debug, Clone, Copy, Serialize)]
struct Rect {
    x: f64,
    y: f64,
    width: f64,
    height: f64,
}

#[derive(Debug, Clone, Serialize)]
struct Edge {
    from: String,
    to: String,
    /// No box lies in the rectangle between one point and the next.
    points: Vec<[f64; 2]>,
}

/// The latest drawings, the newest first. An open page asks for the same one again and again.
#[derive(Debug, Default)]
pub struct LayoutCache(Vec<CacheEntry>);

#[derive(Debug)]
struct CacheEntry {
    graph: CallGraph,
    drawing: Result<Drawing, String>,
    made: Instant,
}

impl LayoutCache {
    pub(crate) fn draw(&mut self, graph: CallGraph) -> Result<Drawing, String> {
        self.0.retain(|it| it.drawing.is_ok() || it.made.elapsed() < RETRY_INTERVAL);
        if let Some(known) = self.0.iter().find(|it| it.graph == graph) {
            return known.drawing.clone();
        }
        let drawing = draw(&graph, Deadline(Instant::now() + LAYOUT_TIMEOUT));
        self.0.insert(0, CacheEntry { graph, drawing: drawing.clone(), made: Instant::now() });
        self.0.truncate(CACHED_DRAWINGS);
        drawing
    }
}

struct Deadline(Instant);

impl WorkControl for Deadline {
    fn charge(&mut self, _units: usize) -> Result<(), WorkError> {
        if Instant::now() < self.0 { Ok(()) } else { Err(WorkError::Interrupted) }
    }
}

fn draw(calls: &CallGraph, mut deadline: Deadline) -> Result<Drawing, String> {
    if calls.len() > MAX_EDGES {
        return Err(format!(
            "The drawing would have {} arrows, and the limit is {MAX_EDGES}. {REMEDY}",
            calls.len()
        ));
    }
    let vertices: BTreeMap<String, &Vertex> =
        calls.iter().flatten().map(|it| (it.id(), it)).collect();
    let mut graph =
        Graph::new(GraphOptions { multigraph: true, compound: true, ..GraphOptions::default() });
    graph.set_graph(GraphLabel {
        rankdir: RankDir::LR,
        nodesep: 4.0,
        edgesep: 8.0,
        ranksep: 80.0,
        ..GraphLabel::default()
    });
    for (id, vertex) in &vertices {
        graph.set_node(
            id,
            NodeLabel { width: BOX_WIDTH, height: BOX_HEIGHT, ..NodeLabel::default() },
        );
        if let Some(stack) = &vertex.stack {
            graph.set_parent(id, stack_id(stack));
        }
    }
    for [from, to] in calls.iter().filter(|[from, to]| from != to) {
        graph.set_edge_with_label(
            from.id(),
            to.id(),
            EdgeLabel { weight: 1.0, ..EdgeLabel::default() },
        );
    }
    dugong::layout_controlled(&mut graph, &mut deadline).map_err(|error| {
        let cause = if Instant::now() < deadline.0 {
            error.to_string()
        } else {
            "it takes too long".to_owned()
        };
        format!("The map cannot be drawn: {cause}. {REMEDY}")
    })?;
    read(&graph, calls).ok_or_else(|| format!("The map layout is incomplete. {REMEDY}"))
}

/// Reads the positions that the library has chosen.
fn read(graph: &Graph<NodeLabel, EdgeLabel, GraphLabel>, calls: &CallGraph) -> Option<Drawing> {
    let rect = |id: String| {
        let &NodeLabel { x, y, width, height, .. } = graph.node(&id)?;
        Some(Rect { x: x? - width / 2.0, y: y? - height / 2.0, width, height })
    };
    let vertices: BTreeSet<&Vertex> = calls.iter().flatten().collect();
    let stacks: BTreeSet<&String> = vertices.iter().flat_map(|it| &it.stack).collect();
    let mut drawing = Drawing::default();
    for vertex in vertices {
        drawing.boxes.push((vertex.clone(), rect(vertex.id())?));
    }
    for stack in stacks {
        drawing.add_frame(stack, rect(stack_id(stack))?);
    }
    let is_in_column =
        |point: &&Point| drawing.boxes.iter().any(|(_, it)| (it.centre().x - point.x).abs() < 1.0);
    for [from, to] in calls {
        let [start, end] = [rect(from.id())?, rect(to.id())?].map(Rect::centre);
        let points = if from == to {
            let right = start.x + BOX_WIDTH / 2.0;
            vec![
                [right, start.y - 8.0],
                [right + 18.0, start.y - 8.0],
                [right + 18.0, start.y + 8.0],
                [right, start.y + 8.0],
            ]
        } else {
            let [_, between @ .., _] = graph.edge(&from.id(), &to.id(), None)?.points.as_slice()
            else {
                return None;
            };
            route(start, between.iter().filter(is_in_column), end)
        };
        drawing.edges.push(Edge { from: from.name.clone(), to: to.name.clone(), points });
    }
    Some(drawing)
}

/// Returns the points of an edge between the centres of two boxes, through the centres of its lanes.
fn route<'a>(start: Point, lanes: impl Iterator<Item = &'a Point>, end: Point) -> Vec<[f64; 2]> {
    let half = (BOX_WIDTH / 2.0).copysign(end.x - start.x);
    // A backward edge runs lower, so that it does not cover the forward edge between the same boxes.
    let shift = if half < 0.0 { 7.0 } else { 0.0 };
    let lanes = lanes.flat_map(|lane| [[lane.x - half, lane.y], [lane.x + half, lane.y]]);
    [[start.x + half, start.y + shift]]
        .into_iter()
        .chain(lanes)
        .chain([[end.x - half, end.y + shift]])
        .collect()
}

fn stack_id(stack: &str) -> String {
    format!("stack {stack}")
}

impl Drawing {
    /// Adds the frame of a stack if it covers exactly that stack's boxes. The library gets this wrong in about one of a thousand
    /// small maps. The boxes then lose their stack, so that the page shows their full names.
    fn add_frame(&mut self, stack: &str, frame: Rect) {
        let is_member = |vertex: &Vertex| vertex.stack.as_deref() == Some(stack);
        if self.boxes.iter().all(|(vertex, rect)| frame.overlaps(*rect) == is_member(vertex)) {
            self.stacks.push((stack.to_owned(), frame));
            return;
        }
        for (vertex, _) in self.boxes.iter_mut().filter(|(vertex, _)| is_member(vertex)) {
            vertex.stack = None;
        }
    }
}

impl Vertex {
    fn id(&self) -> String {
        format!("{} {}", if self.is_sink { "sink" } else { "box" }, self.name)
    }
}

impl Rect {
    fn overlaps(self, other: Self) -> bool {
        self.x < other.x + other.width
            && other.x < self.x + self.width
            && self.y < other.y + other.height
            && other.y < self.y + self.height
    }

    fn centre(self) -> Point {
        Point { x: self.x + self.width / 2.0, y: self.y + self.height / 2.0 }
    }
}
