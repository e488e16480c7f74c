// Loops that node compiles, so that they pass no safepoints. Prints a line after each round of the named one.
const flag = new Int32Array(new SharedArrayBuffer(4))
const SIZE = 200
const [a, b, c] = [0, 1, 2].map(() => Float64Array.from({ length: SIZE * SIZE }, (_, at) => at % 7))
let kept = []
let pictures, table

const loops = {
  spinning() {
    let turns = 0
    while (turns < 1e7 && !Atomics.load(flag, 0)) turns++
    return turns
  },
  numeric() {
    for (let times = 0; times < 8; times++)
      for (let row = 0; row < SIZE; row++)
        for (let column = 0; column < SIZE; column++) {
          let sum = 0
          for (let at = 0; at < SIZE; at++) sum += a[row * SIZE + at] * b[at * SIZE + column]
          c[row * SIZE + column] = sum
        }
    return c[1]
  },
  allocating() {
    for (let at = 0; at < 5e6; at++) kept[at & 1023] = { at, pair: [at, at + 1] }
    return kept.length
  },
  sweeping() {
    pictures ??= [0, 1].map(() => require('crypto').randomFillSync(new Uint8Array(12 << 20)))
    const [from, to] = pictures.reverse()
    for (let at = 4; at < from.length - 4; at++) to[at] = from[at - 4] + from[at] + from[at + 4]
    return to.length
  },
  scattering() {
    const counts = (table ??= new Int32Array(3 << 20))
    for (let times = 0, random = 1; times < 3e6; times++) {
      random = (Math.imul(random, 1664525) + 1013904223) | 0
      counts[(random >>> 2) % (3 << 20)]++
    }
    return counts.length
  },
}

const [name, ticker] = process.argv.slice(2)
const { Worker, isMainThread, workerData } = require('worker_threads')
if (!isMainThread) for (;;) loops[workerData]()
if (ticker) new Worker(__filename, { workerData: name }).on('online', () => setInterval(() => console.log('tick'), 1))
else for (let round = 1; ; round++) console.log(`compute ${round} ${loops[name]()}`)
