// Answers Redis's INCR and GET, while a second thread computes without end.
const { Worker, isMainThread } = require('worker_threads')
if (!isMainThread) for (let x = 1; ; ) x = Math.sqrt(x + 2)

const counters = new Map()
const server = require('net').createServer(socket => {
  const words = []
  require('readline').createInterface({ input: socket }).on('line', line => {
    if (/^[*$]/.test(line) || words.push(line) < 2) return
    const [command, key] = words.splice(0)
    counters.set(key, (counters.get(key) ?? 0) + (command === 'INCR'))
    const value = `${counters.get(key)}`
    socket.write(command === 'INCR' ? `:${value}\r\n` : `$${value.length}\r\n${value}\r\n`)
  })
})
new Worker(__filename).on('online', () => server.listen(6379, () => console.log('listening')))
