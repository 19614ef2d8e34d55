// A response of /page/regions. In a large cluster it covers only the regions around the view, and each entry of its
// columns stands for `step` neighbouring regions. Positions count regions, and indexes count entries.

import { tally } from "./colours.js";

export class Regions {
  constructor(response) {
    // During an upgrade, the leader may be of a release that always lists every region.
    Object.assign(this, { total: response.id.length, first: 0, step: 1 }, response);
    if (!this.condition_counts) {
      const counts = tally(this.condition, 0, this.total);
      this.condition_counts = this.conditions.map((_, index) => counts.get(index) ?? 0);
    }
  }

  /** Whether every region of the cluster has its own entry. */
  get isComplete() {
    return this.id.length === this.total;
  }

  /** Returns the range of entries for the positions from `start` to `end`. It is empty if they are not loaded. */
  entries(start, end) {
    const clamp = (index) => Math.max(0, Math.min(index, this.id.length));
    return [Math.floor((start - this.first) / this.step), Math.ceil((end - this.first) / this.step)].map(clamp);
  }

  /** Returns the index of the entry that describes only the region at `position`, or -1. */
  indexAt(position) {
    const [start, end] = this.entries(position, position + 1);
    return this.step === 1 && start < end ? start : -1;
  }

  /** Returns the position of a region, or -1 if this response does not tell. */
  positionOf(id) {
    if (this.selected && this.selected.id === id) return this.selected.position;
    const index = this.step === 1 ? this.id.indexOf(id) : -1;
    return index < 0 ? -1 : this.first + index;
  }
}
