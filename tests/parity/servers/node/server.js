// Like Next.js, this takes Docker's HOSTNAME variable for the address to listen on.
const http = require('node:http');

process.on('SIGTERM', () => process.exit(0));
http.createServer((_request, response) => response.end('node')).listen(3000, process.env.HOSTNAME);
