// The functions with which the test looks at the page.

const all = selector => [...document.querySelectorAll(selector)];
const texts = selector => all(selector).map(it => it.textContent.trim());
const text = selector => texts(selector).join(" ");
const column = (id, label) => texts(`#${id} td[data-label="${label}"]`);

const fitsWindow = selector => all(selector).length > 0 && all(selector).every(it => {
  const { left, top, right, bottom } = it.getBoundingClientRect();
  return left >= 0 && top >= 0 && right <= innerWidth && bottom <= innerHeight;
});

// Returns the titles of the edges that cross a box.
function crossings() {
  const boxes = all(".box rect").map(it => it.getBBox());
  const isInBox = ({ x, y }) => boxes.some(it => x > it.x + 1 && x < it.x + it.width - 1 && y > it.y && y < it.y + it.height);
  const samples = line => Array.from({ length: line.getTotalLength() / 3 }, (_, at) => line.getPointAtLength(3 * at));
  return all(".edge .line").filter(line => samples(line).some(isInBox)).map(line => line.parentNode.textContent);
}
