// Places a directed graph in columns from left to right, with the method of Sugiyama, Tagawa and Toda (1981).
//
// A graph has `nodes` and `edges`. An edge has the nodes `from` and `to`. All lengths are in pixels.

// A window of 1,366 pixels with a scroll bar has this room for a graph. The nodes of a longer graph get narrower, down
// to the width at which four stages and their five topics fit.
const PREFERRED_WIDTH = 1084;
const MAX_NODE_WIDTH = 180;
const MIN_NODE_WIDTH = 100;
const NODE_HEIGHT = 124;
// In a narrower node, the name and the figures can each take a further line.
const NARROW_NODE_HEIGHT = 156;
const COLUMN_GAP = 18;
const ROW_GAP = 14;
// The margin has room for the turns of an edge that leads back to the first column or from the last one.
const MARGIN = 20;
// An edge ends with a straight part of this length, which its arrowhead covers.
const ARROW = 7;
const ORDERING_ROUNDS = 4;

/** Returns the connected parts of a graph. The parts and their nodes keep the order of `nodes`. */
export function connectedParts({ nodes, edges }) {
  const neighbors = new Map(nodes.map((node) => [node, []]));
  for (const { from, to } of edges) {
    neighbors.get(from).push(to);
    neighbors.get(to).push(from);
  }
  const parts = [];
  const partOf = new Map();
  for (const node of nodes) {
    if (!partOf.has(node)) {
      const part = { nodes: [], edges: [] };
      parts.push(part);
      const reached = new Set([node]);
      for (const member of reached) {
        partOf.set(member, part);
        for (const neighbor of neighbors.get(member)) reached.add(neighbor);
      }
    }
    partOf.get(node).nodes.push(node);
  }
  for (const edge of edges) partOf.get(edge.from).edges.push(edge);
  return parts;
}

/**
 * Returns the `width` and the `height` of a connected graph, its `boxes` and its `paths`.
 *
 * A box has `node`, `x`, `y`, `width` and `height`. The boxes are in the order in which the edges lead through them.
 * A path has `data`, which is the attribute "d" of an SVG path, the `edges` that share it, and `isEnd`, which is true
 * if they end with it. No path runs behind a box.
 */
export function layOut(graph) {
  const { order, backEdges } = sortNodes(graph);
  const forwardEdges = graph.edges.filter((edge) => !backEdges.has(edge));
  const columnOf = assignColumns(order, forwardEdges);

  // A slot is the place of a node in its column, or a lane on which edges cross the column.
  const columns = Array.from({ length: Math.max(...columnOf.values()) + 1 }, () => []);
  const fittingWidth = Math.floor((PREFERRED_WIDTH - 2 * MARGIN + COLUMN_GAP) / columns.length) - COLUMN_GAP;
  const width = Math.max(MIN_NODE_WIDTH, Math.min(MAX_NODE_WIDTH, fittingWidth));
  const nodeHeight = width < MAX_NODE_WIDTH ? NARROW_NODE_HEIGHT : NODE_HEIGHT;
  function addSlot(column, height) {
    const slot = { x: MARGIN + column * (width + COLUMN_GAP), middle: 0, width, height, left: [], right: [] };
    columns[column].push(slot);
    return slot;
  }
  const slotOf = new Map(order.map((node) => [node, addSlot(columnOf.get(node), nodeHeight)]));

  // The edges to one node share their lanes, so that a large fan-in needs only one lane in each column.
  const lanesTo = new Map(order.map((node) => [node, []]));
  function lanes(node, first, last) {
    const shared = lanesTo.get(node);
    for (let column = first; column <= last; column++) shared[column] ??= addSlot(column, 0);
    return shared.slice(first, last + 1);
  }

  const routes = graph.edges.map((edge) => {
    const from = columnOf.get(edge.from);
    const to = columnOf.get(edge.to);
    if (backEdges.has(edge)) return lanes(edge.to, to, from);
    return [slotOf.get(edge.from), ...lanes(edge.to, from + 1, to - 1), slotOf.get(edge.to)];
  });
  for (const route of routes) {
    for (let index = 1; index < route.length; index++) {
      route[index - 1].right.push(route[index]);
      route[index].left.push(route[index - 1]);
    }
  }
  reduceCrossings(columns);
  const bottom = placeRows(columns);

  // A shared step is drawn once, because several dashed lines on top of each other look solid.
  const paths = new Map();
  graph.edges.forEach((edge, index) => {
    const route = routes[index];
    const isBack = backEdges.has(edge);
    const steps = isBack ? backSteps(slotOf.get(edge.from), route, slotOf.get(edge.to)) : forwardSteps(route);
    for (const data of steps) {
      if (!paths.has(data)) paths.set(data, { data, edges: [], isEnd: data === steps.at(-1) });
      paths.get(data).edges.push(edge);
    }
  });

  return {
    width: 2 * MARGIN + columns.length * (width + COLUMN_GAP) - COLUMN_GAP,
    height: bottom + MARGIN,
    boxes: order.map((node) => {
      const { x, middle, height } = slotOf.get(node);
      return { node, x, y: middle - height / 2, width, height };
    }),
    paths: [...paths.values()],
  };
}

/** Returns the edges that close a cycle, and an order of the nodes in which all other edges lead forward. */
function sortNodes({ nodes, edges }) {
  const outgoing = new Map(nodes.map((node) => [node, []]));
  for (const edge of edges) outgoing.get(edge.from).push(edge);
  const visited = new Set();
  const ancestors = new Set();
  const backEdges = new Set();
  const order = [];

  // Each node goes to the front of the order, so the search takes the last edge and the last root first.
  function visit(node) {
    if (visited.has(node)) return;
    visited.add(node);
    ancestors.add(node);
    for (const edge of outgoing.get(node).toReversed()) {
      if (ancestors.has(edge.to)) backEdges.add(edge);
      else visit(edge.to);
    }
    ancestors.delete(node);
    order.unshift(node);
  }
  const targets = new Set(edges.map((edge) => edge.to));
  const roots = nodes.filter((node) => !targets.has(node));
  for (const node of [...roots.toReversed(), ...nodes]) visit(node);
  return { order, backEdges };
}

/** Puts each node to the right of its predecessors. A node without any goes next to its nearest successor. */
function assignColumns(order, edges) {
  const successors = new Map(order.map((node) => [node, []]));
  for (const { from, to } of edges) successors.get(from).push(to);
  const columnOf = new Map(order.map((node) => [node, 0]));
  for (const node of order) {
    for (const next of successors.get(node)) columnOf.set(next, Math.max(columnOf.get(next), columnOf.get(node) + 1));
  }
  const targets = new Set(edges.map((edge) => edge.to));
  for (const node of order) {
    const following = successors.get(node).map((next) => columnOf.get(next));
    if (!targets.has(node) && following.length) columnOf.set(node, Math.min(...following) - 1);
  }
  return columnOf;
}

/** Sorts the slots of each column by the mean position of their neighbors, alternately on the right and the left. */
function reduceCrossings(columns) {
  const position = new Map();
  const number = (column) => column.forEach((slot, index) => position.set(slot, index));
  function sort(column, side) {
    const mean = (slot) => slot[side].reduce((sum, other) => sum + position.get(other), 0) / slot[side].length;
    const sorted = column.filter((slot) => slot[side].length).sort((first, second) => mean(first) - mean(second));
    // A slot without a neighbor on that side keeps its position.
    column.forEach((slot, index) => {
      if (slot[side].length) column[index] = sorted.shift();
    });
    number(column);
  }
  columns.forEach(number);
  for (let round = 0; round < ORDERING_ROUNDS; round++) {
    for (const column of columns.toReversed()) sort(column, "right");
    for (const column of columns) sort(column, "left");
  }
}

/**
 * Sets the vertical positions, and returns the lowest one. A slot's parent is its highest neighbor on the left.
 *
 * Each parent gets the level of its first child, so that the branches of a fan-out lie below each other.
 */
function placeRows(columns) {
  const highest = (slots) => (slots.length ? Math.min(...slots.map((slot) => slot.middle)) : 0);
  const parentLevel = (slot) => highest(slot.left);
  const childLevel = (slot) => highest(slot.right.filter((child) => parentLevel(child) === slot.middle));

  // A slot only moves down, and pushes the following slots ahead of it.
  function lower(column, levelOf) {
    const levels = column.map(levelOf);
    let top = MARGIN;
    column.forEach((slot, index) => {
      slot.middle = Math.max(slot.middle, levels[index], top + slot.height / 2);
      top = slot.middle + slot.height / 2 + ROW_GAP;
    });
  }
  for (const column of columns) lower(column, parentLevel);
  for (const column of columns.toReversed()) lower(column, childLevel);
  for (const column of columns) lower(column, parentLevel);
  return Math.max(...columns.flat().map((slot) => slot.middle + slot.height / 2));
}

/** Returns a curve that starts and ends horizontally, and whose vertical part is at `turnX`. */
const curve = (startX, startY, turnX, endX, endY) =>
  `M${startX},${startY} C${turnX},${startY} ${turnX},${endY} ${endX},${endY}`;

/** Returns the steps of an edge along its route from left to right. */
function forwardSteps(route) {
  const steps = [];
  for (let index = 1; index < route.length; index++) {
    const from = route[index - 1];
    const { x, middle, width } = route[index];
    steps.push(curve(from.x + from.width, from.middle, x - (COLUMN_GAP + ARROW) / 2, x - ARROW, middle));
    steps.push(`M${x - ARROW},${middle} H${index === route.length - 1 ? x : x + width}`);
  }
  return steps;
}

/** Returns the steps of an edge that leaves `from` on the right, follows the lanes, and enters `to` on the left. */
function backSteps(from, lanes, to) {
  const steps = [];
  let x = from.x + from.width;
  let y = from.middle;
  for (const lane of lanes.toReversed()) {
    const end = lane.x + lane.width;
    steps.push(curve(x, y, end + COLUMN_GAP / 2, end, lane.middle), `M${end},${lane.middle} H${lane.x}`);
    x = lane.x;
    y = lane.middle;
  }
  steps.push(curve(x, y, to.x - MARGIN, to.x - ARROW, to.middle), `M${to.x - ARROW},${to.middle} H${to.x}`);
  return steps;
}
