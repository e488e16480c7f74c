import org.junit.runner.Description;
import org.junit.runner.JUnitCore;
import org.junit.runner.notification.Failure;
import org.junit.runner.notification.RunListener;

/** Runs the named classes with JUnit, and prints a line for each test's result. */
public class JUnitLines extends RunListener {
    private String result;

    @Override
    public void testStarted(Description test) {
        result = "pass";
    }

    @Override
    public void testAssumptionFailure(Failure failure) {
        result = "skip";
    }

    @Override
    public void testFailure(Failure failure) {
        result = "fail";
        System.out.println(failure.getTrace());
    }

    @Override
    public void testFinished(Description test) {
        System.out.println("\n=test= " + test.getClassName() + "." + test.getMethodName() + " " + result);
    }

    public static void main(String[] classes) throws ClassNotFoundException {
        JUnitCore core = new JUnitCore();
        core.addListener(new JUnitLines());
        boolean passed = true;
        for (String name : classes) {
            passed &= core.run(Class.forName(name)).wasSuccessful();
        }
        System.exit(passed ? 0 : 1);
    }
}
