import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.concurrent.ConcurrentHashMap;

/** Answers Redis's INCR and GET, while a second thread computes without end. */
public class Counter {
    static final ConcurrentHashMap<String, Long> counters = new ConcurrentHashMap<>();
    static volatile double x = 1;

    public static void main(String[] arguments) throws IOException {
        new Thread(() -> { while (true) x = Math.sqrt(x + 2); }).start();
        ServerSocket server = new ServerSocket(6379);
        System.out.println("listening");
        while (true) {
            Socket socket = server.accept();
            new Thread(() -> serve(socket)).start();
        }
    }

    static void serve(Socket socket) {
        try (socket) {
            BufferedReader lines = new BufferedReader(new InputStreamReader(socket.getInputStream()));
            String command = null;
            for (String line; (line = lines.readLine()) != null; ) {
                if (line.startsWith("*") || line.startsWith("$")) continue;
                if (command == null) { command = line; continue; }
                boolean increments = command.equals("INCR");
                String value = counters.merge(line, increments ? 1L : 0L, Long::sum).toString();
                String answer = increments ? ":" + value : "$" + value.length() + "\r\n" + value;
                socket.getOutputStream().write((answer + "\r\n").getBytes());
                command = null;
            }
        } catch (IOException error) {
            error.printStackTrace();
        }
    }
}
